"""Measures each host's own link, for the choice of spares and for the health report.

The times of a run's own transfers cannot show whose link is slow, because in a synchronous step every
host waits for the slowest. So one peer of each host times short transfers of its own.

    meter         chooses the partners, and reports to the schedulers; start reading here
    schedule      decides when a measurement is worth its bytes
    measurement   times the transfers on one connection
"""
