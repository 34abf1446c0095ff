"""The stored form of an offer, which placers and machines of different releases exchange."""

from raftkv.jobs.placement.records import Offer, pack


def test_offer_is_stored_with_the_released_field_names():
    stored = pack(Offer("a", (1, 0, 7), {"gpu": 2}, None))
    assert stored == b'{"amounts": {"gpu": 2}, "grant": null, "job_id": "a", "turn": [1, 0, 7]}'
