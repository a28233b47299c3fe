//! The command line of an older release against a cluster that was upgraded from it. Run by `scripts/upgrade`.

use std::process::Command;

use metcd_harness::nowhere;

use crate::upgrade::start_old;

/// The commands that contact no cluster. `backup` reads stored files, which need the release that wrote them.
const OFFLINE: &str = "serve witness etcd config cert backup recover wal version completions help";

/// Each line must succeed. `old` is the older program, and `new` this build.
const SCRIPT: &str = r#"
old put a 1; old put a 2
test "$(old get a)" = 2
old ls | grep a
old log a
old diff a 2 3 | grep -x +2
old restore a --revision 2
test "$(old get a)" = 1
old watch a --from-revision 2 --count 2 | grep a
echo '{"then":[{"put":{"key":"b","value":"1"}}]}' | old txn
old del b
if has sync; then
    mkdir files; echo 1 >files/c; old sync files --prefix synced/; test "$(old get synced/c)" = 1
    old revert "$(old get synced/c -o json | sed -nE 's/.*"mod_revision": *([0-9]+).*/\1/p')"; test -z "$(old ls synced/)"
fi
lease=$(old lease grant 10m)
old put leased 1 --lease "$lease"
old lease show "$lease" | grep leased
old lease list | grep "$lease"
old lease keepalive "$lease"
old lock job -- true
old elect office me -- true
old status; old health; old hash; old compact 3
old leader transfer 2; test "$(old leader show)" = 2
old member add "$UNUSED_URL" --id 9 --learner; old member update 9 --name nine; old member list | grep nine; old member remove 9
if has du; then old du; old top --duration 50ms; old quota set q/ 1GiB; old quota list | grep q/; old quota remove q/; fi
old snapshot save saved; old snapshot status saved
new snapshot status saved | grep "$(new hash | grep -oE '[0-9a-f]{32}')"
new snapshot restore saved --data-dir restored
old lease revoke "$lease"
old export --file exported; old del a; old import exported
echo 'get a' | old shell | grep 1
old bench put --duration 200ms
old role add app; old role grant app read a; old role list | grep app
old user add alice --role app; old user grant alice monitor; old user revoke alice monitor; old user list | grep alice
echo 'a long password' | old user password alice
METCD_TOKEN=$(old auth enable | grep -oE 'mct_\w+'); export METCD_TOKEN
old auth status; old auth check read a --user alice
token=$(old token new alice); id=$(cut -d _ -f 2 <<<"$token")
METCD_TOKEN=$token old get a
old token list | grep "$id"; old token remove "$id"
token=$(echo 'a long password' | old login alice)
METCD_TOKEN=$token old logout
old role revoke app a; old user remove alice; old role remove app; old auth disable
"#;

const PRELUDE: &str = r#"
old() { "$OLD" --timeout 60s "$@"; }
new() { "$NEW" "$@"; }
has() { "$OLD" "$1" --help >/dev/null 2>&1; }
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "upgrade: needs METCD_OLD"]
async fn each_client_command_works_with_the_upgraded_cluster() {
    let (mut cluster, old, new) = start_old(false).await;
    let help = String::from_utf8(Command::new(&old).arg("--help").output().unwrap().stdout).unwrap();
    let lists = help
        .split("\n\n")
        .filter(|section| section.lines().next().is_some_and(|heading| heading.ends_with("ommands:")));
    let names: Vec<&str> = lists
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .collect();
    assert!(names.contains(&"put"), "{help}");
    for name in names {
        assert!(
            OFFLINE.split(' ').any(|offline| offline == name) || SCRIPT.contains(&format!("old {name}")),
            "{name} is not run"
        );
    }
    for id in cluster.ids() {
        cluster.node(id).kill();
        cluster.node(id).run_as(new.clone());
        cluster.start_member(id).await;
    }
    cluster.reaches_own_level(1).await;
    let output = Command::new("bash")
        .args(["-exo", "pipefail", "-c", &[PRELUDE, SCRIPT].concat()])
        .current_dir(cluster.dir())
        .envs([("OLD", &old), ("NEW", &new)])
        .env("METCD_ENDPOINTS", cluster.urls().join(","))
        .env("UNUSED_URL", nowhere())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
