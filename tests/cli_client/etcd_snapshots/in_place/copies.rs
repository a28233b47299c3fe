//! The directories `before-recovery-N`.

use super::*;

fn copies(member: &Member) -> Vec<u32> {
    Vec::from_iter((1..9).filter(|n| member.own(&format!("before-recovery-{n}")).exists()))
}

/// Removes a peer with `--force-new-cluster`.
fn repair(member: &mut Member) {
    member.call("cluster/member/add", json!({"peerURLs": [nowhere()], "isLearner": true}));
    member.put("key");
    member.flags.push("--force-new-cluster".to_owned());
    member.start(Metcd).put("key");
    member.flags.pop();
}

#[test]
fn a_repair_deletes_only_the_copies_of_earlier_repairs() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    repair(a.start(Metcd));
    a.kill();
    crate::support::succeeds(metcd().args(["recover", "--force-new-cluster", "--data-dir"]).arg(&a.dir));
    assert_eq!(copies(&a), [1, 2]);
    repair(a.start(Metcd));
    a.reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [2, 3]);

    // The numbers keep their order, and a copy under another name belongs to the operator.
    copy(&a.own("before-recovery-3"), &a.own("before-recovery-4"));
    repair(&mut a);
    a.reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [2, 4, 5]);

    a.spawn(program("env").args(["METCD__LIMITS__MIN_FREE_DISK=1000TiB", metcd_path(), "etcd"]));
    a.reports("before-recovery-2, before-recovery-4, before-recovery-5");
    assert_eq!(copies(&a), [2, 4, 5]);
}

#[test]
fn the_copy_from_before_a_restore_outlasts_further_restores_and_repairs() {
    if !has_etcd("the copies of restored directories") {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    let file = root.path().join("snapshot").display().to_string();
    a.start(Etcd).put("old");
    ok(&a.url, &format!("snapshot save {file}"));
    let data_dir = format!("--data-dir={}", root.path().join("restored").display());
    let peer_url = format!("--initial-advertise-peer-urls={}", a.peer_url);
    offline(&["snapshot", "restore", &file, "--name=a", &list([&a]), &data_dir, &peer_url]);
    a.start(Metcd);
    for _ in 0..2 {
        a.put("new");
        a.reports("the conversion is complete");
        assert_eq!(
            a.shell("mv member/snap/db member/snap/metcd; cp -a ../restored/member .")
                .start(Metcd)
                .keys(),
            "old"
        );
    }
    for _ in 0..2 {
        repair(&mut a);
    }
    a.reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [1, 2, 4]);
}
