"""A first cluster from `certs generate` and the stock files, with the steps in any order."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.process import ROOT, run, wait_for

from .support.by_hand import coordinator, start_in_folder


@pytest.fixture
def cluster(new_cluster):
    return new_cluster("unused", rate_limit_enabled=False)


@pytest.mark.namespaces
@pytest.mark.parametrize("folder", ["", "certs/"])
@pytest.mark.parametrize("is_node_first", [True, False])
def test_the_first_steps_work_in_either_order(binaries, tmp_path, stack, folder, is_node_first):
    def p2pctl(*arguments):
        return subprocess.call([binaries / "p2pctl", *arguments], cwd=tmp_path) == 0

    os.environ["XDG_CONFIG_HOME"] = str(tmp_path)
    config = shutil.copy(Path(ROOT, "config/coordinator.yaml"), tmp_path)
    Path(config).write_text(Path(config).read_text().replace('"certs/', f'"{folder}'))
    assert is_node_first or p2pctl("certs", "generate")
    if not is_node_first:
        # As a worker in the same folder is told to.
        shutil.copy(tmp_path / "certs/ca_cert.pem", tmp_path)
    stack.enter_context(coordinator(binaries, tmp_path))
    assert not is_node_first or p2pctl("certs", "generate")
    assert p2pctl("cluster", "nodes") and p2pctl("cluster", "join-token", "create", "--node=w-1")
    assert len(list(tmp_path.rglob("ca_key.pem"))) == 1


@pytest.mark.smoke
@pytest.mark.namespaces
def test_the_advice_leads_through_a_first_and_a_second_try(binaries, tmp_path):
    def run(line, check=True):
        return subprocess.run(line.split(), cwd=folder, env=variables, capture_output=True, text=True, check=check)

    def follow(done):
        return run(done.stderr.split("`")[1])

    variables = {"PATH": str(binaries), "XDG_CONFIG_HOME": str(tmp_path)}
    for folder in tmp_path / "first", tmp_path / "second":
        shutil.copytree(Path(ROOT, "config"), folder)
        with coordinator(binaries, folder):
            if folder.name == "first":
                follow(run("p2pctl cluster nodes", check=False))
            else:
                follow(run("p2pctl certs generate"))
                run("p2pctl certs generate --force")
            assert "alive" in run("p2pctl cluster nodes").stdout


@pytest.mark.parametrize("script_first", [True, False])
@pytest.mark.parametrize("generate", ["bash scripts/generate_certs.sh", "p2pctl certs generate"])
def test_the_first_steps_form_a_cluster_in_either_order(cluster, generate, script_first):
    folder = Path(cluster.directory, "clone")
    shutil.copytree(Path(ROOT, "config"), folder / "config")
    (folder / "scripts").mkdir()
    # It is run through bash: a child of another thread may still hold the copy open, which fails an exec with ETXTBSY.
    shutil.copy(Path(ROOT, "scripts/generate_certs.sh"), folder / "scripts")
    (folder / "coordinator.yaml").write_text(
        "node_id: coordinator-1\ncoordinator_mode: true\nstate_directory: data/coordinator\n"
        "ssl_cert_file: coordinator_cert.pem\nssl_key_file: coordinator_key.pem\n"
    )
    if script_first:
        run(*generate.split(), cwd=folder)
    _, seed = start_in_folder(cluster, folder, "coordinator.yaml")
    if not script_first:
        run(*generate.split(), cwd=folder)
    _, worker = start_in_folder(cluster, folder, "config/worker.yaml", f"coordinator_addresses=[{seed}]")
    nodes = ["p2pctl", "--context=p2p-core", f"--endpoint={worker}", "cluster", "nodes"]
    wait_for(lambda: "coordinator-1" in run(*nodes), "one cluster", interval=0.2)
    assert len(list(folder.rglob("ca_key.pem"))) == 1


def test_generate_replaces_only_its_own_copy_of_the_worker(cluster):
    folder = Path(cluster.directory, "clone")
    folder.mkdir()
    generate = ["p2pctl", "certs", "generate"]
    key = folder / "certs/worker_key.pem"
    run(*generate, "--out=.", cwd=folder)
    for _ in range(2):
        run(*generate, "--force", cwd=folder)
        assert key.read_text() == (folder / key.name).read_text()
        assert key.stat().st_mode & 0o777 == 0o600
    other = subprocess.run([*generate, "--out=.", "--force", "--cluster-id=other"], cwd=folder, capture_output=True)
    assert b"Leave out --cluster-id" in other.stderr
    shutil.copy(cluster.certificate("ca"), folder / "certs")
    foreign = key.read_text()
    output = subprocess.run([*generate, "--force"], cwd=folder, capture_output=True, text=True, check=True).stderr
    assert "another ca_cert.pem" in output
    assert key.read_text() == foreign
