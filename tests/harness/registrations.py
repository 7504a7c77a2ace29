"""Registrations of peers, for the tests of the leader's decisions."""

from typing import Any

from paramserver.coordination.member_info import Member, MemberInfo


def registration(member: Member, roles: tuple[str, ...], **fields: Any) -> MemberInfo:
    """Return what ``member`` would register in the coordinator."""
    return MemberInfo(**dict(member), roles=roles, **fields)
