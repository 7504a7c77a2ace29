"""Submits, drives and follows detached runs, of recipes and of scripts.

handle   what a command needs to know of a detached run, wherever it lives
output   the format in which a driver stores what a terminal would show
"""
