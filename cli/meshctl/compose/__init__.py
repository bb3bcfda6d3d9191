"""``meshctl compose``: runs this host's part of an unchanged Compose project.

commands.py has the commands. plan.py combines the project (project.py), the placement file (placement.py) and
the hosts' containers (survey.py), and refuses a placement that would split services (ties.py) or leave data
behind (data.py). rollout.py carries the plan out, through Compose files that override.py writes.
"""
