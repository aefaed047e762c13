"""Background tasks that archive results and repair Redis after data loss."""
