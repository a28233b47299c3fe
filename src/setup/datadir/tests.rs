use metcd_core::replica::boot::is_outdated;
use metcd_storage::store::StoreBackend;
use metcd_storage::wal::WalEngine;

use super::*;
use crate::config;

fn config(path: &Path) -> Config {
    let mut config = Config::default();
    config.node.data_dir = path.to_owned();
    config
}

/// A directory that belongs to member 1 of cluster 17.
fn founded(path: &Path) {
    DataDir::open(&config(path)).expect("open").set_cluster(17, 1).expect("set_cluster");
}

/// Returns the boot count.
fn started(dir: &DataDir) -> u64 {
    dir.boot() >> 16
}

fn rejection(config: &Config) -> String {
    DataDir::open(config).expect_err("must be rejected").to_string()
}

#[test]
fn a_directory_keeps_its_identity_and_counts_its_starts() {
    let root = tempfile::tempdir().expect("tempdir");
    let path = root.path().join("new/data");
    let first = DataDir::open(&config(&path)).expect("open");
    assert!(first.is_new() && started(&first) == 1 && first.node_id() == Some(1));
    let incarnation = first.identity().incarnation;
    drop(first);
    founded(&path);
    let third = DataDir::open(&config(&path)).expect("open");
    assert!(!third.is_new());
    assert_eq!(
        (started(&third), third.identity().incarnation, third.identity().cluster_id),
        (3, incarnation, Some(17))
    );
}

#[test]
fn directory_of_a_removed_member_is_rejected() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    let opened = DataDir::open(&config(root.path())).expect("open");
    let starts = started(&opened);
    opened.note_departure().expect("noted");
    drop(opened);
    let rejected = rejection(&config(root.path()));
    assert!(rejected.contains("member 1, which was removed"), "{rejected}");
    let offline = DataDir::open_offline(root.path()).expect("offline access is allowed");
    assert_eq!(started(&offline), starts, "no start was counted");
}

#[test]
fn outdated_directory_is_rejected() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    let opened = DataDir::open(&config(root.path())).expect("open");
    opened.note_outdated().expect("noted");
    drop(opened);
    let rejected = rejection(&config(root.path()));
    assert!(rejected.contains("metcd member remove 1"), "{rejected}");
}

#[test]
fn restored_directory_is_bound_after_an_older_release_has_started_it() {
    let root = tempfile::tempdir().expect("tempdir");
    let mut opened = DataDir::open(&config(root.path())).expect("open");
    let restored = Some(unbound::RestoredState {
        fingerprint: 17,
        members: Vec::new(),
        jumps: true,
        etcd: None,
    });
    opened.write_unbound(&unbound::Unbound { restored, votes: None }).expect("written");
    opened.set_cluster(17, 1).expect("set_cluster");
    assert!(opened.unbound().expect("read").is_some());
    // That release creates the log, and leaves `first-start.toml`.
    opened.note_log().expect("noted");
    assert_eq!(opened.unbound().expect("read"), None);
}

#[test]
fn two_directories_have_different_incarnations() {
    let (a, b) = (tempfile::tempdir().expect("tempdir"), tempfile::tempdir().expect("tempdir"));
    let draw = |path: &Path| DataDir::open(&config(path)).expect("open").identity().incarnation;
    assert_ne!(draw(a.path()), draw(b.path()));
}

#[test]
fn lock_error_reports_the_holder() {
    let root = tempfile::tempdir().expect("tempdir");
    let held = DataDir::open(&config(root.path())).expect("open");
    let rejected = rejection(&config(root.path()));
    assert!(
        rejected.contains(&format!("in use by process {}", std::process::id())),
        "{rejected}"
    );
    drop(held);
    assert_eq!(
        started(&DataDir::open(&config(root.path())).expect("open again")),
        2,
        "a rejected start is not counted"
    );
}

#[test]
fn a_new_directory_follows_the_configuration_until_it_has_a_cluster() {
    let root = tempfile::tempdir().expect("tempdir");
    drop(DataDir::open(&config(root.path())).expect("open"));
    let mut other = config(root.path());
    (other.cluster.name, other.node.id) = ("other".to_owned(), None);
    let mut reopened = DataDir::open(&other).expect("open");
    assert_eq!((reopened.identity().cluster_name.as_str(), reopened.node_id()), ("other", None));
    reopened.set_cluster(u64::MAX, 4).expect("set_cluster");
    assert!(reopened.set_cluster(u64::MAX, 4).is_ok(), "the same again");
    assert!(
        reopened
            .set_cluster(1, 4)
            .is_err_and(|e| e.to_string().contains("cluster id ffffffffffffffff"))
    );
    assert!(
        reopened
            .set_cluster(u64::MAX, 5)
            .is_err_and(|e| e.to_string().contains("node id 4"))
    );
    drop(reopened);
    let joined = DataDir::open(&other).expect("open");
    assert_eq!((joined.node_id(), joined.identity().cluster_id), (Some(4), Some(u64::MAX)));
}

#[test]
fn joined_member_is_not_bound_to_the_cluster_name() {
    let root = tempfile::tempdir().expect("tempdir");
    let mut joining = config(root.path());
    joining.cluster.name = "mistyped".to_owned();
    joining.cluster.join = vec!["http://127.0.0.1:3379".to_owned()];
    DataDir::open(&joining).expect("open").set_cluster(7, 4).expect("set_cluster");
    let mut later = config(root.path());
    later.node.id = Some(4);
    assert_eq!(DataDir::open(&later).expect("open again").identity().cluster_id, Some(7));
}

#[test]
fn a_replacement_accepts_only_its_configured_and_its_assigned_id() {
    let root = tempfile::tempdir().expect("tempdir");
    let with_id = |id| {
        let mut config = config(root.path());
        (config.node.id, config.id_is_given) = (Some(id), true);
        config
    };
    DataDir::open(&with_id(1)).expect("open").set_cluster(7, 4).expect("set_cluster");
    for id in [1, 4] {
        assert_eq!(DataDir::open(&with_id(id)).expect("open again").node_id(), Some(4));
    }
    assert!(rejection(&with_id(2)).contains("node id 4, but the configuration has 2"));
}

#[test]
fn configuration_mismatch_is_rejected() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    let refused = |change: fn(&mut Config)| {
        let mut changed = config(root.path());
        change(&mut changed);
        rejection(&changed)
    };
    assert!(refused(|c| c.cluster.name = "other".to_owned()).contains("a cluster named \"metcd\", but the configuration has \"other\""));
    assert!(refused(|c| (c.node.id, c.id_is_given) = (Some(2), true)).contains("node id 1, but the configuration has 2"));
    assert!(refused(|c| c.wal.engine = WalEngine::RaftEngine).contains("the WAL engine sled, but the configuration has raft-engine"));
    assert!(refused(|c| c.store.backend = StoreBackend::Sled).contains("the store backend memory, but the configuration has sled"));
    let mut with_default_id = config(root.path());
    (with_default_id.node.id, with_default_id.id_is_given) = (Some(9), false);
    assert_eq!(
        DataDir::open(&with_default_id).expect("the default ID is ignored").node_id(),
        Some(1)
    );
}

#[test]
fn existing_member_need_not_be_in_the_member_list() {
    let root = tempfile::tempdir().expect("tempdir");
    let load = || {
        let flags = [
            ("node.id", "1".to_owned()),
            ("node.data_dir", root.path().display().to_string()),
            ("cluster.members", "2=http://127.0.0.1:2,3=http://127.0.0.1:3".to_owned()),
        ];
        let flags = flags.map(|(key, value)| config::Flag {
            path: key.to_owned(),
            value: config::FlagValue::Text(value),
            origin: key.to_owned(),
        });
        let flags = flags.to_vec();
        config::load(&config::Sources {
            flags,
            ..config::Sources::default()
        })
    };
    assert!(load().is_err_and(|error| error.to_string().contains("is not in cluster.members")));
    founded(root.path());
    let loaded = load().expect("the list is not checked after the first start");
    assert_eq!(DataDir::open(&loaded.config).expect("open").node_id(), Some(1));
}

#[test]
fn unrelated_directory_is_rejected_and_unchanged() {
    let root = tempfile::tempdir().expect("tempdir");
    for name in ["d.jpg", "a.jpg", "c.jpg", "b.jpg"] {
        fs::write(root.path().join(name), "photograph").expect("write");
    }
    let rejected = rejection(&config(root.path()));
    assert!(
        rejected.contains("it contains a.jpg, b.jpg, c.jpg and 1 more and no identity.toml"),
        "{rejected}"
    );
    assert_eq!(fs::read_dir(root.path()).expect("read_dir").count(), 4, "nothing was added");
    assert!(DataDir::open_offline(root.path()).is_err_and(|e| e.to_string().contains("not the data directory of a member")));
}

#[test]
fn leftovers_of_a_first_start_and_own_logs_are_not_foreign() {
    let root = tempfile::tempdir().expect("tempdir");
    for name in ["LOCK", "identity.toml.tmp"] {
        fs::write(root.path().join(name), "").expect("write");
    }
    for name in ["lost+found", "logs"] {
        fs::create_dir(root.path().join(name)).expect("mkdir");
    }
    assert!(rejection(&config(root.path())).contains("it contains logs and"));
    let mut with_logs = config(root.path());
    with_logs.log.directory = Some(root.path().join("logs"));
    assert!(DataDir::open(&with_logs).is_ok());
}

#[test]
#[ignore = "extended: tries each bit"]
fn every_flipped_bit_of_the_identity_is_noticed() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    for name in ["identity.toml", "boot"] {
        let path = root.path().join(name);
        let good = fs::read(&path).expect("read");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bad).expect("write");
            assert!(DataDir::open(&config(root.path())).is_err(), "{name} bit {bit}");
        }
        fs::write(&path, &good).expect("write");
    }
    assert!(DataDir::open(&config(root.path())).is_ok());
}

#[test]
fn newer_format_and_missing_boot_count_are_rejected() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    let path = root.path().join("identity.toml");
    let good = fs::read_to_string(&path).expect("read");
    fs::write(&path, good.replace("format = 1", &format!("format = {}", FORMAT + 1))).expect("write");
    let rejected = rejection(&config(root.path()));
    let both = format!("has format {}, this program knows formats up to {FORMAT}", FORMAT + 1);
    assert!(rejected.contains(&both), "{rejected}");
    fs::write(&path, good).expect("write");
    fs::remove_file(root.path().join("boot")).expect("remove");
    assert!(rejection(&config(root.path())).contains("boot is corrupted (it is missing)"));
}

#[test]
fn copies_of_a_directory_get_different_boot_ids() {
    let (root, copy) = (tempfile::tempdir().expect("tempdir"), tempfile::tempdir().expect("tempdir"));
    founded(root.path());
    for name in ["identity.toml", "boot"] {
        fs::copy(root.path().join(name), copy.path().join(name)).expect("copy");
    }
    // Salts collide in 1 of 65,536 pairs, so use three pairs.
    let boots = || [&root, &copy].map(|dir| DataDir::open(&config(dir.path())).expect("open").boot());
    let pairs = [boots(), boots(), boots()];
    assert!(pairs.iter().any(|[a, b]| is_outdated(*a, *b) && is_outdated(*b, *a)), "{pairs:?}");
    assert!(pairs.iter().all(|[a, b]| a >> 16 == b >> 16), "{pairs:?}");
}

#[test]
fn offline_access_keeps_the_boot_count() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    let tool = DataDir::open_offline(root.path()).expect("open_offline");
    assert_eq!((started(&tool), tool.node_id()), (1, Some(1)));
    assert!(rejection(&config(root.path())).contains("in use"));
    drop(tool);
    assert_eq!(started(&DataDir::open(&config(root.path())).expect("open")), 2);
}

#[test]
fn cluster_id_depends_on_name_and_initial_members() {
    let member = |id: u64, url: &str| InitialMember {
        id,
        peer_url: url.to_owned(),
    };
    let (a, b) = (member(1, "http://a:1"), member(2, "http://b:1"));
    let id = initial_cluster_id("metcd", &[a.clone(), b.clone()]);
    assert_eq!(id, initial_cluster_id("metcd", &[b.clone(), a.clone()]));
    assert_ne!(id, initial_cluster_id("other", &[a.clone(), b.clone()]));
    assert_ne!(id, initial_cluster_id("metcd", std::slice::from_ref(&a)));
    assert_ne!(id, initial_cluster_id("metcd", &[a, member(2, "http://c:1")]));
}

#[test]
fn interrupted_restore_prevents_a_start() {
    let root = tempfile::tempdir().expect("tempdir");
    let config = config(root.path());
    for _ in 0..2 {
        assert!(DataDir::open_to_restore(&config).expect("a restore can be repeated").is_new());
        assert!(rejection(&config).contains("run metcd snapshot restore again"));
    }
    // Interrupted before the identity was written.
    std::fs::remove_file(root.path().join("identity.toml")).expect("remove");
    std::fs::remove_file(root.path().join("boot")).expect("remove");
    std::fs::remove_file(root.path().join("reserve")).expect("remove");
    assert!(rejection(&config).contains("run metcd snapshot restore again"));
    let mut restored = DataDir::open_to_restore(&config).expect("open");
    restored.set_cluster(17, 1).expect("set_cluster");
    drop(restored);
    assert!(!root.path().join("restoring").exists());
    assert!(!DataDir::open(&config).expect("open").is_new());
}

#[test]
fn newer_feature_level_is_rejected() {
    let root = tempfile::tempdir().expect("tempdir");
    founded(root.path());
    DataDir::note_feature_level(root.path(), 1).expect("unchanged level");
    assert_eq!(started(&DataDir::open(&config(root.path())).expect("open")), 2);
    DataDir::note_feature_level(root.path(), FORMAT + 1).expect("noted");
    let rejected = rejection(&config(root.path()));
    assert!(rejected.contains("start the newer version"), "{rejected}");
    DataDir::note_feature_level(root.path(), FORMAT + 1).expect_err("a newer directory is not modified");
}
