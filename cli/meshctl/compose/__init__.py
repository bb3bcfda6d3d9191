"""``meshctl compose``: runs an unchanged Compose project across hosts.

commands.py has the commands. checks.py combines the project (project.py), the placement file (placement.py)
and the hosts' containers (survey.py) into a plan (plan.py), unless that would split services (ties.py) or
endanger their data (datachecks.py). rollout.py carries the plan out, through Compose files that override.py
writes, and has the cluster remember where the data is (locations.py).

With --all, hosts.py starts a worker (worker.py) on each host, and deployment.py calls their operations
(steps.py) in the order of schedule.py. inputs.py and images.py bring the hosts their files and images.
"""
