"""Tells whether this machine is a cloud's VM."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

METADATA_URL = "http://169.254.169.254"
DMI_FOLDER = Path("/sys/class/dmi/id")
# Strings that identify a provider's VMs. We look for them in the firmware's hardware description
# (DMI) and, because some sandboxes hide DMI, in environment variables. Variables for credentials or
# regions are no evidence of a VM, since they are set on laptops too.
DMI_EVIDENCE = (
    ("aws", "sys_vendor", "Amazon EC2"),
    ("aws", "bios_version", "amazon"),  # instances on Xen
    ("google", "product_name", "Google Compute Engine"),
    ("azure", "chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77"),
)
ENVIRONMENT_EVIDENCE = (
    ("aws", "AWS_EXECUTION_ENV", "EC2"),
    ("azure", "AZ_BATCH_NODE_ID", ""),  # any value
)


def detect_provider() -> str:
    """Return this machine's cloud provider, or "none", without using the network."""
    for provider, field, text in DMI_EVIDENCE:
        with suppress(OSError):
            if text in (DMI_FOLDER / field).read_text(errors="replace"):
                return provider
    for provider, variable, text in ENVIRONMENT_EVIDENCE:
        if variable in os.environ and text in os.environ[variable]:
            return provider
    return "none"
