"""`meshctl apply` and `meshctl export`: networks, services, DNS records and policy as a file."""
