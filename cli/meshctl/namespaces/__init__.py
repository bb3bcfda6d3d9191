"""The client's side of an attach: entering network namespaces and configuring the devices in them."""
