"""Renders installations and upgrades against a simulated API server. Each value must be applied, or be rejected with its name.

Usage: values.py [RELEASED_CHART]. With the chart of the previous release, each upgrade also starts from that chart.
"""

from __future__ import annotations

import base64
import copy
import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

import yaml  # type: ignore[import-untyped]

from api import CHART, NAME, NAMESPACE, Api, Object, key_of, run

CA = "config.tls.client.ca=/run/metcd/tls/ca.crt"
ALICE = "auth.users[0].name=alice"

# Values, and a word of the error.
INVALID = {
    "tls.sorce=none": "sorce",
    "enabled=false": "condition",
    "image.pullSecrets[0].secret=a": "pullSecrets",
    "config.node.id=1": "node.id",
    "config.node.witness=true": "node.witness",
    "config.node.data_dir=/var/metcd": "node.data_dir",
    "config.advertise.client_url=https://a:1": "advertise.client_url",
    "config.cluster.join={https://a:1}": "cluster.join",
    "extraEnv[0].name=METCD__CLUSTER__MEMBERS,extraEnv[0].value=1=http://a:1": "cluster.members",
    "config.listen.client=0.0.0.0:2379": "listen.client",
    "config.listen.metrics_urls={http://0.0.0.0:9100}": "listen.metrics_urls",
    "config.server.drain=1m30s": "server.drain",
    "config.tls.client.require_cert=true": "join_cert",
    "tls.source=none,config.tls.client.cert=/a": "tls.client.cert",
    "tls.secretName=own": "tls.secretName",
    "tls.source=secret,tls.secretName=own,tls.extraNames={a}": "tls.extraNames",
    "tls.extraNames={10.0.0.1}": "extraNames",
    "podLabels.app=other": "podLabels",
    "jobs.podLabels.app=metcd": "podLabels",
    "backup.url=s3://a,config.backup.url=s3://b": "backup.url",
}

ADDED_AFTER_0_2_0 = ["enabled", "nameOverride", "fullnameOverride", "podLabels", "jobs", "podSecurityContext", "detectOpenShift", "manualChanges"]
# Upgrades of the default values: the change, a word of the error, and the entry of `manualChanges` that permits it.
FIXED = [
    ("auth.enabled=false", "auth.enabled", "authentication"),
    ("auth.rootTokenSecret=other", "auth.rootTokenSecret", "authentication"),
    ("config.auth.root_token_file=/a", "auth.root_token_file", "authentication"),
    ("config.wal.engine=raft-engine", "wal.engine", "engines"),
    ("extraEnv[0].name=METCD__STORE__BACKEND,extraEnv[0].value=sled", "store.backend", "engines"),
    ("config.cluster.name=other", "cluster.name", ""),
    ("config.node.data_dir=/data/other", "node.data_dir", ""),
    ("config.tls.peer.secret_file=/a", "tls.peer.secret_file", ""),
    ("tls.source=none", "tls.source", ""),
    ("tls.source=secret,tls.secretName=other", "tls.secretName", "ca"),
    ("tls.source=cert-manager,tls.issuerRef.name=a", "tls.issuerRef", "ca"),
    ("storage.size=20Gi", "storage.size", ""),
    ("storage.className=fast", "storage.className", ""),
    ("podSecurityContext.runAsUser=1000", "podSecurityContext.runAsUser", ""),
    ("nameOverride=other", "nameOverride", "name"),
]

# Changes that equal the running values, or that a rolling restart applies.
HARMLESS = [
    "storage.size=10240Mi,config.wal.engine=sled,config.cluster.name=metcd,fullnameOverride=metcd",
    "auth.rootTokenSecret=copy,tls.source=secret,tls.secretName=copy",
    "config.tls.peer.secret_file=/a,config.tls.peer.present=cert",
    "podSecurityContext.runAsUser=1000,podSecurityContext.fsGroup=1000,config.listen.client=[::]:3379",
]


class Release:
    def __init__(self, work: Path) -> None:
        self.work, self.api = work, Api(work, "127.0.0.1", 0)

    def render(self, *values: str, chart: Path = CHART) -> dict[tuple[str, str], Object]:
        objects = self.api.render(chart, list(values))
        assert len(set(map(key_of, objects))) == len(objects), "two objects have the same name"
        return {key_of(item): item for item in objects}

    def install(self, *values: str, chart: Path = CHART) -> None:
        self.api.objects, self.api.release = {}, {}
        self.upgrade(*values, chart=chart)

    def upgrade(self, *values: str, chart: Path = CHART) -> None:
        self.api.apply(list(self.render(*values, chart=chart).values()))

    def rejects(self, word: str, *values: str, chart: Path = CHART) -> None:
        try:
            self.render(*values, chart=chart)
        except RuntimeError as error:
            # The first line is the command.
            assert word in str(error).partition("\n")[2], f"the error lacks {word}: {error}"
        else:
            raise AssertionError(f"the chart accepts {values}")

    def secret(self, name: str) -> dict[str, str]:
        return copy.deepcopy(self.api.objects["secrets", name]["data"])

    def store_secret(self, name: str, data: dict[str, str]) -> None:
        self.api.store({"kind": "Secret", "metadata": {"name": name}, "data": data})

    def verify_certificate(self, ca: str, host: str) -> None:
        (self.work / "ca.crt").write_bytes(base64.b64decode(ca))
        certificate = base64.b64decode(self.secret(f"{NAME}-tls")["tls.crt"]).decode()
        run("openssl", "verify", "-CAfile", self.work / "ca.crt", "-verify_hostname", host, text=certificate)


def pod_specs(objects: dict[tuple[str, str], Object]) -> list[Object]:
    return [item["spec"]["template"]["spec"] for (kind, _), item in objects.items() if kind in ("statefulsets", "jobs")]


def invalid_values(release: Release) -> None:
    release.install()
    for values, word in INVALID.items():
        release.rejects(word, values)
    section, rejected = "", [*INVALID.values(), *(word for _, word, _ in FIXED)]
    text = (CHART.parents[1] / "config/metcd.toml").read_text()
    for header, comment, key in re.findall(r"(?m)^\[(.+)\]|((?:^#.*\n)+)^(\w+) =", text):
        section = header or section
        assert "Cannot be changed" not in comment or f"{section}.{key}" in rejected, f"an upgrade can change {section}.{key}"


def upgrades(release: Release, chart: Path) -> None:
    release.install(chart=chart)
    before, after = release.api.release, release.render()
    assert before.keys() <= after.keys(), f"the upgrade deletes {before.keys() - after.keys()}"
    for field in ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"]:
        assert before["statefulsets", NAME]["spec"][field] == after["statefulsets", NAME]["spec"][field], f"the immutable field {field} changes"
    assert pod_specs(before)[0]["securityContext"] == pod_specs(after)[0]["securityContext"]
    for name in [f"{NAME}-root", f"{NAME}-tls"]:
        assert before["secrets", name]["data"] == after["secrets", name]["data"], f"the upgrade changes the Secret {name}"
    release.store_secret("copy", release.secret(f"{NAME}-root") | release.secret(f"{NAME}-tls"))
    release.store_secret("other", {"token": "eA==", "ca.crt": base64.b64encode(release.api.cert.read_bytes()).decode()})
    for values, word, _ in FIXED:
        release.rejects(word, values)
    for values in HARMLESS:
        release.render(values)
    permitted = [(values, entry) for values, _, entry in FIXED if entry in ("authentication", "engines")]
    release.render(*(values for values, _ in permitted if "extraEnv" not in values), "manualChanges={authentication,engines}")
    release.render("tls.source=secret,tls.secretName=other", "manualChanges={ca}")
    release.render("nameOverride=other,tls.source=none", "manualChanges={name}")
    release.install("auth.enabled=false,tls.source=none", chart=chart)
    release.rejects("auth.enabled", "tls.source=none")
    release.rejects("tls.source", "auth.enabled=false,tls.source=secret,tls.secretName=own")


def additional_names(release: Release) -> None:
    release.install("tls.extraNames={a.example.com}")
    old = release.secret(f"{NAME}-tls")
    release.upgrade("tls.extraNames={a.example.com}")
    assert release.secret(f"{NAME}-tls") == old
    release.upgrade("tls.extraNames={a.example.com,b.example.com}")
    release.verify_certificate(old["ca.crt"], "b.example.com")
    release.upgrade("tls.extraNames={a.example.com}")
    text = run("openssl", "x509", "-noout", "-text", text=base64.b64decode(release.secret(f"{NAME}-tls")["tls.crt"]).decode())
    assert "b.example.com" not in text
    # Release 0.2.0 did not store the key of the CA.
    del release.api.objects["secrets", f"{NAME}-ca-key"]
    release.render("tls.extraNames={a.example.com}")
    release.rejects("tls.extraNames")
    del release.api.objects["secrets", f"{NAME}-tls"]
    release.rejects("another CA")


def changes_of_other_installations(release: Release) -> None:
    plain = "tls.source=none"
    release.install(plain, "nameOverride=locks", ALICE, "auth.users[0].roles={root}")
    release.rejects("nameOverride", plain, "nameOverride=other")
    release.rejects("auth.users: role root of user alice", plain, "nameOverride=locks", ALICE)
    release.render(plain, "nameOverride=locks", "manualChanges={users}")
    release.rejects("replicas=0", plain, "nameOverride=locks,replicas=0", ALICE, "auth.users[0].roles={root,monitor}")
    release.api.apply([])
    claim = {"storageClassName": "slow", "resources": {"requests": {"storage": "10Gi"}}}
    release.api.store({"kind": "PersistentVolumeClaim", "metadata": {"name": f"data-{NAME}-1"}, "spec": claim})
    release.rejects("storage.size", plain, "storage.size=1.5Ti")
    release.rejects("storage.className", plain, "storage.className=fast")
    release.render(plain, "storage.size=10G")
    issued = "tls.source=cert-manager,tls.issuerRef.name=a"
    release.install(issued)
    metadata = {"name": f"{NAME}-tls", "annotations": {"cert-manager.io/issuer-name": "a"}}
    release.api.store({"kind": "Secret", "metadata": metadata, "data": {"ca.crt": base64.b64encode(release.api.cert.read_bytes()).decode()}})
    release.render(issued, "tls.extraNames={a.example.com}")
    release.rejects("tls.issuerRef", issued, "tls.issuerRef.name=b")


def pod_fields(release: Release) -> None:
    release.install()
    release.api.is_openshift = True
    for spec in pod_specs(release.render(ALICE, "image.pullSecrets[0]=a,image.pullSecrets[1].name=b")):
        assert spec["imagePullSecrets"] == [{"name": "a"}, {"name": "b"}]
        assert not spec["securityContext"].keys() & {"runAsUser", "runAsGroup", "fsGroup"} and spec["securityContext"]["runAsNonRoot"]
    assert pod_specs(release.render("detectOpenShift=false"))[0]["securityContext"]["runAsUser"] == 3379
    release.api.is_openshift = False
    template = release.render("serviceAccountAnnotations.role=a")["statefulsets", NAME]["spec"]["template"]
    assert template != release.api.release["statefulsets", NAME]["spec"]["template"], "the pods do not restart"
    [spec] = pod_specs(release.render("podSecurityContext.fsGroup=null"))
    assert "fsGroup" not in spec["securityContext"] and all(volume["secret"]["defaultMode"] & 4 for volume in spec["volumes"] if "secret" in volume)
    [spec] = pod_specs(release.render("extraVolumes[0].name=tmp,extraVolumeMounts[0].name=tmp,extraVolumeMounts[0].mountPath=/tmp"))
    assert [mount["name"] for mount in spec["containers"][0]["volumeMounts"] if mount["mountPath"] == "/tmp"] == ["tmp"]
    objects = release.render("config.backup.url=s3://a,backup.keySecret=key,backup.credentialsSecret=s3,config.cluster.replace_lost_members=false")
    assert all(word in json.dumps(pod_specs(objects)) for word in ["METCD__BACKUP__KEY_FILE", "backup-key", "secretRef"])
    assert "replace_lost_members = false" in objects["configmaps", NAME]["data"]["metcd.toml"]
    own = "config.cluster.join_cert=/own/a.crt,config.cluster.join_key=/own/a.key"
    volume = "extraVolumes[0].name=own,extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath=/own"
    job = release.render(ALICE, CA, "config.tls.client.require_cert=true", own, volume)["jobs", f"{NAME}-users"]
    assert "own" in [volume["name"] for volume in job["spec"]["template"]["spec"]["volumes"]] and "tls.key" not in json.dumps(job)


def each_pod_has_resources_labels_and_annotations(release: Release) -> None:
    release.install()
    objects = release.render(ALICE, "podLabels.team=a,podAnnotations.inject=yes,podAnnotations.note=b,jobs.podAnnotations.inject=no")
    member, job = (objects[key]["spec"]["template"] for key in [("statefulsets", NAME), ("jobs", f"{NAME}-users")])
    for pod, inject, labels in [(member, "yes", {"app": NAME}), (job, "no", {}), (objects["pods", f"{NAME}-test"], "no", {})]:
        assert pod["metadata"]["labels"] == {"team": "a", **labels}
        assert pod["metadata"]["annotations"].items() >= {"inject": inject, "note": "b"}.items()
        assert all("memory" in pod["spec"]["containers"][0]["resources"][kind] for kind in ["requests", "limits"])


def helm_test_retries_until_its_deadline(release: Release) -> None:
    shell, flags, script = release.render()["pods", f"{NAME}-test"]["spec"]["containers"][0]["command"]
    # Each pause only advances the clock of the shell.
    pause = "sleep() { SECONDS=$((SECONDS + $1)); }"
    run(shell, flags, f"{pause}; metcd() {{ ((SECONDS > 10)); }}\n{script}")
    run(shell, flags, f"{pause}; metcd() {{ [[ $* != *{NAME}-2.* ]]; }}\nif ({script}); then exit 1; fi")


def root_token_is_checked_until_the_member_responds(release: Release) -> None:
    token = release.work / "token"
    token.write_text("mct_1_0")
    for verdict, expected in [("(unauthenticated)", "2 1"), ("(permission_denied)", "2 0"), ("", "2 0")]:
        script = f"""
            . "$1"
            calls=0 warnings=0 error=stale CLIENT_URL=https://a POD_NAME=a DOMAIN=a
            log() {{ ((++warnings)); }}
            fail() {{ error=$1 && false; }}
            call_at() {{ if ((++calls == 1)); then fail 'dns error'; else [[ -z '{verdict}' ]] || fail '{verdict}'; fi; }}
            for _ in 1 2 3; do check_root_token "$2"; done
            echo $calls $warnings
        """
        counts = run("bash", "-uc", script, "bash", CHART / "files" / "maintain.sh", token).strip()
        assert counts == expected, f"calls and warnings for {verdict!r}: {counts}"


def certificate_has_each_form_of_each_name(release: Release) -> None:
    release.install()
    release.verify_certificate(release.secret(f"{NAME}-tls")["ca.crt"], NAME)
    for host in [f"{NAME}-1.{NAME}", f"{NAME}-client", NAME]:
        for suffix in ["", ".svc", ".svc.cluster.local"]:
            release.verify_certificate(release.secret(f"{NAME}-tls")["ca.crt"], f"{host}.{NAMESPACE}{suffix}")


def subcharts(release: Release) -> None:
    parent = release.work / "shop"
    shutil.copytree(CHART, parent / "charts/metcd")
    dependencies = [{"name": "metcd", "version": "*", "alias": alias, "condition": f"{alias}.enabled"} for alias in ["locks", "settings"]]
    (parent / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}))
    (parent / "values.yaml").write_text("global: {team: shop}")
    release.install("locks.enabled=true,settings.enabled=false", chart=parent)
    assert ("statefulsets", NAME) in release.api.objects
    release.rejects("nameOverride", chart=parent)
    everything = [f"{alias}.{value}" for alias in ["locks", "settings"] for value in [ALICE, "monitoring.alerts=true", "monitoring.podMonitor=true"]]
    objects = release.render("settings.nameOverride=settings", *everything, chart=parent)
    assert len({json.dumps(item["spec"]["selector"]) for (kind, _), item in objects.items() if kind == "statefulsets"}) == 2


def open_cluster_admits_only_its_namespace(release: Release) -> None:
    release.api.objects, release.api.release = {}, {}
    for values, is_restricted in [
        ("auth.enabled=true", False),
        ("auth.enabled=true,ownNamespaceOnly=true", True),
        ("auth.enabled=false", True),
        # `helm upgrade --reuse-values` keeps this default of 0.9.0.
        ("auth.enabled=false,ownNamespaceOnly=false", True),
        ("auth.enabled=false,openToAllNamespaces=true", False),
    ]:
        policy = next(item for item in release.render(values).values() if item["kind"] == "NetworkPolicy")
        clients = policy["spec"]["ingress"][0]
        assert {"port": 3379} in clients["ports"] and clients.get("from") == ([{"podSelector": {}}] if is_restricted else None), values


def reused_values(release: Release, released: Path) -> None:
    """`helm upgrade --reuse-values` replaces the defaults of the chart with those of the previous release."""
    chart = Path(shutil.copytree(CHART, release.work / "reused"))
    values = yaml.safe_load((released / "values.yaml").read_text())
    # Values that were reused since 0.2.0 lack the later keys.
    oldest = {key: value for key, value in values.items() if key not in ADDED_AFTER_0_2_0}
    for reused in [values, oldest]:
        (chart / "values.yaml").write_text(json.dumps(reused))
        release.install(chart=released)
        assert pod_specs(release.render(ALICE, chart=chart)) == pod_specs(release.render(ALICE))


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="metcd-values.") as work:
        release = Release(Path(work))
        for test in [invalid_values, additional_names, changes_of_other_installations, pod_fields, subcharts]:
            test(release)
        each_pod_has_resources_labels_and_annotations(release)
        helm_test_retries_until_its_deadline(release)
        root_token_is_checked_until_the_member_responds(release)
        certificate_has_each_form_of_each_name(release)
        open_cluster_admits_only_its_namespace(release)
        upgrades(release, CHART)
        for released in map(Path, sys.argv[1:]):
            upgrades(release, released)
            reused_values(release, released)


if __name__ == "__main__":
    main()
