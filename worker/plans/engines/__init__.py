"""The engines that can run a region of a model. `base` defines their interface and `registry` names them."""
