"""The token bucket behind retry budgets, handshake rations and the API's rate limits."""

from proxy.limits.token_bucket import TokenBucket


def taken(bucket: TokenBucket, now: float, overdraft: float = 0.0) -> int:
    return sum(bucket.take(now, overdraft) for _ in range(100))


def test_it_allows_a_burst_and_then_a_rate() -> None:
    bucket = TokenBucket(5, 2)
    assert [taken(bucket, now) for now in (0.0, 0.25, 0.5, 2.0, 1000.0)] == [5, 0, 1, 3, 5]


def test_added_tokens_do_not_enlarge_the_burst() -> None:
    bucket = TokenBucket(5, 0)
    assert taken(bucket, 1.0) == 5
    bucket.tokens += 2
    assert taken(bucket, 1.0) == 2
    bucket.tokens += 50
    assert taken(bucket, 1.0) == 5


def test_an_overdraft_is_paid_back_first() -> None:
    bucket = TokenBucket(5, 1)
    assert taken(bucket, 0.0, overdraft=3) == 8
    assert [taken(bucket, now) for now in (3.0, 4.0)] == [0, 1]


def test_an_emptied_bucket_gets_its_next_token_on_time() -> None:
    bucket = TokenBucket(5, 1)
    bucket.empty_until(15.0)
    assert [taken(bucket, now) for now in (0.0, 14.9, 15.0, 17.0)] == [0, 0, 1, 2]
