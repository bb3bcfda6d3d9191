"""Directs all hosts through `up --all`, `rollback`, `fetch` and `down --all`.

deployment.py calls the workers' operations (steps.py) in the order of schedule.py, and readiness.py decides
when to go on to the next host. images.py brings the hosts their images, as imageplan.py has planned.
revisions.py records and restores revisions, conflicts.py refuses to lose a change, and fetching.py gets one.
"""
