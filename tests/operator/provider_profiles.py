"""The limits and list prices of hosted services, as their documents give them. None was compared with its service."""

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Profile:
    # How Cairn reaches the service: "s3", "sftp", "webdav" or "rclone".
    protocol: str
    # Dollars per GB and month, by the days for which an object has not been read.
    storage: dict[int, float]
    # The settings that the manual gives for the service.
    settings: str = ""

    page_entries: int = 1000
    page_seconds: float = 0.1
    connections: float = math.inf
    deletions_per_request: int = 1000
    has_conditional_writes: bool = True
    requests_per_second: float = math.inf

    # An object that is deleted earlier is still billed for this long.
    minimum_days: int = 0
    dollars_per_object_month: float = 0
    dollars_per_gb_out: float = 0
    # Listings are billed as writes.
    dollars_per_write: float = 0
    dollars_per_read: float = 0

    def storage_price(self, unread_days=math.inf):
        return self.storage[max(days for days in self.storage if days <= unread_days)]


STORAGE_BOX = {"storage": {0: 0.0038}, "connections": 10}

PROFILES = {
    "aws-intelligent-tiering": Profile(
        "s3", {0: 0.023, 30: 0.0125, 90: 0.004}, "&storage_class=INTELLIGENT_TIERING", requests_per_second=3500,
        dollars_per_object_month=2.5e-6, dollars_per_gb_out=0.09, dollars_per_write=5e-6, dollars_per_read=4e-7),
    # The limit on deletions is from opendal's notes on compatible services.
    "r2": Profile("s3", {0: 0.015}, deletions_per_request=700, dollars_per_write=4.5e-6, dollars_per_read=3.6e-7),
    # Downloads of up to three times the stored data are free.
    "b2": Profile("s3", {0: 0.006}, has_conditional_writes=False, dollars_per_write=4e-6, dollars_per_read=4e-7),
    "wasabi": Profile("s3", {0: 0.007}, minimum_days=90),
    "storage-box-sftp": Profile("sftp", page_entries=100, page_seconds=0.03, **STORAGE_BOX),
    "storage-box-webdav": Profile("webdav", settings="&durable=1", **STORAGE_BOX),
    # The real rclone runs, but reaches a bucket with Drive's limits. Drive lists about 10,000 files a minute.
    "drive-behind-rclone": Profile("rclone", {0: 0.005}, page_seconds=6, requests_per_second=27),
}
