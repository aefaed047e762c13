"""Progress bars and messages, for commands and for `zoofleet.submit`."""
