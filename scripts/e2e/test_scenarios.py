"""Long scenarios that are programs of their own, with flags for seeds and for single cases."""

import pytest


@pytest.mark.smoke
def test_the_readme_and_the_tutorial_work_as_they_are_written(script, binaries):
    script("checks/check_docs.sh", "--binaries", binaries, "--tutorial-only")


@pytest.mark.parity
def test_generated_scenarios_have_parity_with_a_direct_connection(script, binaries):
    script("parity/parity.py", "--binaries", binaries)


@pytest.mark.chaos
def test_calls_avoid_silent_links_frozen_hosts_and_hung_services(script, binaries):
    script("chaos/chaos.py", "table", "--binaries", binaries)


@pytest.mark.rehearsal
def test_the_rehearsal_of_a_year_has_no_violation(script, binaries):
    """Two cores do not carry an office of unoptimized nodes. release-check rehearses that with another seed."""
    script("rehearsal/rehearse.py", "--binaries", binaries, "--without", "cut_uplink_of_office")
