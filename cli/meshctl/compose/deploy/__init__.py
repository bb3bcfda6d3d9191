"""Directs all hosts through `up --all` and `down --all`.

deployment.py calls the workers' operations (steps.py) in the order of schedule.py, and readiness.py decides
when to go on to the next host. images.py brings the hosts their images, as imageplan.py has planned.
"""
