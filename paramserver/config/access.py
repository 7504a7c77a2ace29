"""Access roles, and the credentials that give a client such a role without the cluster secret.

An *access role* says what a client may do. It has nothing to do with a peer's roles, shard and worker.
Whoever proves the secret itself is an administrator, and needs no credential.

A credential consists of a public `Grant`, and of a key that is the HMAC of that grant under the secret.
The client presents the grant in the handshake, and proves the key in place of the secret. Every peer
can derive that key again, so the cluster stores nothing. A holder who edits the grant, for example from
"reader" to "writer", would need the secret to compute the matching key.
"""

from __future__ import annotations

import hmac
import json
import time
from collections.abc import Iterator
from typing import Annotated, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from paramserver.base import StoredFormat

AccessRole = Literal["reader", "writer"]

CREDENTIAL_FORMAT = StoredFormat("paramserver-credential", version=1, oldest=1)
CREDENTIAL_NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$"


class Grant(NamedTuple):
    """What a credential permits, and for how long.

    Attributes:
        name: Identifies the credential in errors and logs.
        access_role: The access role of its holders.
        expires: When it ends, in Unix seconds on each peer's clock.
    """

    name: Annotated[str, Field(pattern=CREDENTIAL_NAME_PATTERN)]
    access_role: AccessRole
    expires: Annotated[int, Field(ge=0, lt=1 << 36)]

    def __str__(self) -> str:
        return f"the {self.access_role}'s credential {self.name!r}"

    @property
    def expiry_date(self) -> str:
        """The time at which the credential ends, as text."""
        return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.expires))

    def derive_key(self, secret: bytes, cluster: str) -> bytes:
        """Return the key with which a client that has this grant authenticates, instead of the secret.

        The key is stored in the client's credential. A peer derives it again from the cluster's secret
        and name during the handshake, so a client that alters its grant is rejected.
        """
        text = f"paramserver credential {json.dumps([cluster, *self])}"
        return hmac.digest(secret, text.encode(), "sha256")


class Endorsement(NamedTuple):
    """The key and certificate with which a client credential authenticates under one cluster secret.

    Attributes:
        key: The result of `Grant.derive_key`, in hexadecimal.
        certificate: A TLS certificate from that secret's authority, which only a client can use.
    """

    key: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    certificate: str


class ClientCredential(BaseModel):
    """The content of a credential file.

    Attributes:
        format: The name and version of this format.
        cluster: The name of the cluster that accepts the credential.
        grant: What it permits.
        endorsements: One for each secret that the issuer held. The client presents the first.
        authorities: The certificates of those secrets' authorities, in PEM format.
        private_key: The key of the client's certificates, in PEM format.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)

    format: str
    cluster: str
    grant: Grant
    endorsements: tuple[Endorsement, ...] = Field(min_length=1, repr=False)
    authorities: str = Field(repr=False)
    private_key: str = Field(repr=False)

    def alternatives(self) -> Iterator[ClientCredential]:
        """Yield the variants of this credential to try in turn, one for each secret that endorsed it.

        During a rotation of the secret, a peer may accept only one of them.
        """
        for first in range(len(self.endorsements)):
            reordered = self.endorsements[first:] + self.endorsements[:first]
            yield self.model_copy(update={"endorsements": reordered})
