"""A partition's calls reach one id, and a missing id never reaches all of them without a word."""

import borough
from borough import Field


def test_count_takes_a_partition(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    db.batch_write(items.ops.put((owner, str(n)), {"n": n}) for owner in (id, f"{id}-other") for n in range(3))
    assert [items.count(where, partition=id) for where in (None, Field("n") != 1, {"n": 7})] == [3, 2, 0]
    assert items.count(partition=f"{id}-nobody") == 0
