"""A preview of the installer's steps may end up in a log, so it must not show the agent's token."""

from tests.unit.cni.nodes import CONFLIST, Node


def test_a_preview_shows_neither_the_new_token_nor_the_old_one(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "192.0.2.1")
    account = tmp_path / "account"
    account.mkdir()
    (account / "ca.crt").write_text("certificate")
    node = Node(tmp_path, service_account_dir=str(account))
    node.put("10-a.conflist", CONFLIST)
    kubeconfig = node.conf_dir / "meshnet-cni.kubeconfig"
    previews = []
    for token in ("s3cret-first", "s3cret-second"):
        (account / "token").write_text(token)
        previews.append(node.installer.plan().steps)
        node.installer.install()
        assert token in kubeconfig.read_text()
    previews.append(node.installer.plan_removal().steps)
    for steps in previews:
        assert str(kubeconfig) in [step.path for step in steps]
        assert not any("s3cret" in f"{step} {step!r}" for step in steps)
