"""Which features Cargo enables for the README's commands, and for the package."""

from harness.process import ROOT, run


def features(selection):
    tree = run("cargo", "tree", "--locked", "--prefix=none", "--format={p} {f}", *selection.split(), cwd=ROOT)
    return set(tree.replace(" (*)", "").splitlines())


def test_the_tests_reuse_the_build_of_the_quick_start():
    assert features("--workspace --edges=no-dev") - features("--workspace") == set()


def test_the_package_has_no_test_hooks():
    enabled = {name for it in features("-p p2p-node -p p2pctl --edges=no-dev") for name in it.split(" ")[-1].split(",")}
    assert enabled & {"rt-multi-thread", "testing", "test-util"} == {"rt-multi-thread"}
