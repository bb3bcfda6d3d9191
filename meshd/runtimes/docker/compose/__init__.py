"""The daemon's part of `meshctl compose`.

projectsurvey.py asks all hosts for a project's containers and volumes. datalocations.py records which host
has each service's data, and secondcopies.py disconnects containers that run elsewhere. subnetadvice.py
says how to give a network the subnets of a Compose file.
"""
