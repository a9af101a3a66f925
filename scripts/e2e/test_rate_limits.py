"""Errors in `rate_limit_overrides` are named."""

import pytest

from .support.findings import fix_of


@pytest.mark.smoke
def test_a_rate_limit_for_a_workload_without_its_prefix_is_warned_of(pair, database):
    rules = "[{clients: [app], requests: 1, burst: 2}]"
    done = pair.cluster.attempt("config", "set", "rate_limit_overrides", rules, "--file=entry.yaml", "--reload")
    assert done.returncode == 0 and "did you mean workload:app?" in done.stderr
    assert "did you mean workload:app?" in fix_of(pair.cluster, "config_callers")[0]
