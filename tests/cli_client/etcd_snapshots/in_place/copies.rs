//! The directories `before-recovery-N`.

use super::*;

fn copies(member: &Member) -> Vec<u32> {
    Vec::from_iter((1..9).filter(|n| member.dir.join(format!("before-recovery-{n}")).exists()))
}

fn wipe(member: &mut Member) {
    member.put("key");
    member.kill();
    std::fs::remove_dir_all(member.dir.join("member")).unwrap();
}

#[test]
fn a_repair_deletes_only_the_copies_of_earlier_repairs() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Member::new(root.path(), "a");
    wipe(a.start(Metcd));
    a.start(Metcd).put("key");
    a.kill();
    let recovered = run(metcd().args(["recover", "--force-new-cluster", "--data-dir"]).arg(&a.dir), b"");
    assert_eq!(recovered.code, 0, "{}", recovered.stderr);
    wipe(a.start(Metcd));
    assert_eq!(copies(&a), [1, 2]);

    // A member that does not become ready deletes nothing.
    let absent = Member::new(root.path(), "absent");
    a.flags.push(list([&a, &absent]));
    a.start(Metcd)
        .reports("waiting for a majority of the initial members (--initial-cluster)");
    assert_eq!(copies(&a), [1, 2, 3]);
    a.flags.pop();
    a.start(Metcd).reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [2, 3]);

    // The numbers keep their order, and a copy under another name belongs to the operator.
    a.kill();
    copy(&a.dir.join("before-recovery-3"), &a.dir.join("before-recovery-4"));
    wipe(a.start(Metcd));
    a.start(Metcd).reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [2, 4, 5]);

    a.spawn(program("env").args(["METCD__LIMITS__MIN_FREE_DISK=1000TiB", METCD, "etcd"]));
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
    a.start(Metcd).put("new");
    for round in 0..2 {
        wipe(&mut a);
        let restored = root.path().join(format!("restored-{round}"));
        let data_dir = format!("--data-dir={}", restored.display());
        let peer_url = format!("--initial-advertise-peer-urls={}", a.peer_url);
        offline(&["snapshot", "restore", &file, "--name=a", &list([&a]), &data_dir, &peer_url]);
        std::fs::rename(restored.join("member"), a.dir.join("member")).unwrap();
        assert_eq!(a.start(Metcd).keys(), "old");
    }
    for _ in 0..2 {
        wipe(&mut a);
        a.start(Metcd);
    }
    a.reports("deleted the copy of an earlier repair");
    assert_eq!(copies(&a), [1, 2, 4]);
}
