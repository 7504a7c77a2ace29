"""The profiles in ``~/.aws``, the one source of AWS credentials that obstore does not read itself."""

from __future__ import annotations

import importlib
import os
from datetime import timedelta
from typing import Any

from paramserver.errors import NotReady, UserError

REFRESH_INTERVAL = timedelta(minutes=10)
"""boto3 guarantees temporary credentials for this long; obstore's default would outlast them."""
_EXPLICIT = ("AWS_ACCESS_KEY_ID", "AWS_SKIP_SIGNATURE", "AWS_WEB_IDENTITY_TOKEN_FILE")
_FILES = {"AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials", "AWS_CONFIG_FILE": "~/.aws/config"}


def profile_options() -> dict[str, Any]:
    """Return the arguments of an ``S3Store`` for the user's AWS profile; none if no profile applies.

    Raises:
        NotReady: ``AWS_PROFILE`` is set, but boto3 is not installed.
        UserError: The profile is missing or invalid, or its login has expired.
    """
    profile = os.environ.get("AWS_PROFILE")
    files = [os.path.expanduser(os.environ.get(name, path)) for name, path in _FILES.items()]
    if any(map(os.environ.get, _EXPLICIT)) or not (profile or any(map(os.path.isfile, files))):
        return {}
    try:
        botocore = importlib.import_module("botocore.session")
        providers = importlib.import_module("obstore.auth.boto3")
    except ImportError:
        if profile:  # the machine's role may belong to another account
            raise NotReady(f"AWS_PROFILE={profile} requires boto3: pip install boto3") from None
        return {}
    try:
        session = botocore.Session()
        settings = session.get_scoped_config()
        options = {}
        if session.get_credentials() is not None:
            provider = providers.Boto3CredentialProvider(session, ttl=REFRESH_INTERVAL)
            provider()  # reports an expired login now
            options["credential_provider"] = provider
    except Exception as error:  # also from the program of a `credential_process`
        reason = " ".join(str(error).split())
        raise UserError(
            f"AWS profile {profile or 'default'}: {reason}: check ~/.aws, or run `aws sso login`"
        ) from None
    for option, key, variables in (
        ("region", "region", ("AWS_REGION", "AWS_DEFAULT_REGION")),
        ("endpoint", "endpoint_url", ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT")),
    ):
        if key in settings and not any(map(os.environ.get, variables)):
            options[option] = settings[key]
    return options
