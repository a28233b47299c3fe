//! The inputs that `startup/tests` does not produce: other spellings of a URL, lagging peers and older releases.

use std::collections::BTreeMap;

use metcd_core::state::command::MemberRecord;
use metcd_setup::config::{Config, InitialMember};
use metcd_setup::datadir::origin::{Founding, Origin};

use super::*;
use crate::startup::cluster_check::rules::Action;

const OWN: u64 = 1;
const OTHER: u64 = 2;
const SENDER: &str = "http://sender";

fn url(id: u64) -> String {
    format!("http://member{id}")
}

fn record(id: u64, peer_url: String) -> MemberRecord {
    MemberRecord {
        id,
        peer_url,
        incarnation: 1,
        ..MemberRecord::default()
    }
}

fn serving(cluster_id: u64, member: u64, members: Vec<MemberRecord>) -> Remote {
    Remote {
        cluster_id,
        members,
        report: CheckReport {
            state: CheckState::Serving,
            member,
            ..CheckReport::default()
        },
        is_led: true,
        is_current: true,
        ..Remote::default()
    }
}

/// Member 1 of a cluster with writes. A cluster that can write lists three of its URLs, and sends requests to this member.
struct Setup {
    config: Config,
    size: u64,
    is_unwritten: bool,
    stored: Option<Listing>,
    recovered_from: Option<u64>,
    latest: BTreeMap<String, Remote>,
}

impl Setup {
    fn of(size: u64) -> Setup {
        let mut config = Config::default();
        config.advertise.peer_url = url(1);
        config.cluster.members.clear();
        let mut table: Vec<MemberRecord> = (1..=3).map(|id| record(id, url(id))).collect();
        table.push(record(9, SENDER.to_owned()));
        let mut latest = BTreeMap::from([(SENDER.to_owned(), serving(OTHER, 9, table))]);
        latest.extend((2..=size).map(|id| (url(id), serving(OWN, id, Vec::new()))));
        Setup {
            config,
            size,
            is_unwritten: false,
            stored: None,
            recovered_from: None,
            latest,
        }
    }

    fn at(&mut self, url: &str) -> &mut Remote {
        self.latest.get_mut(url).unwrap()
    }

    fn reach(&mut self, id: u64) {
        self.at(&url(id)).report.reached_by.insert(OTHER);
    }

    fn action(&self) -> Action {
        self.check().0
    }

    /// Returns the result of the first check after a start, and the report for the peers.
    fn check(&self) -> (Action, CheckReport) {
        let founding = Founding {
            fingerprint: 1,
            level: 5,
            created_ms: 1,
            is_restored: false,
            etcd: None,
        };
        let origin = Origin {
            founding: Some(founding),
            recovered_from: self.recovered_from,
            ..Origin::default()
        };
        let local = Local {
            config: &self.config,
            origin: &origin,
            listing: self.stored.as_ref(),
            id: 1,
            cluster_id: OWN,
            members: (1..=self.size).map(|id| record(id, url(id))).collect(),
            voters: (1..=self.size).collect(),
            removed: Vec::new(),
            is_led: true,
            is_unwritten: self.is_unwritten,
            has_served: false,
            is_stuck: false,
        };
        let contact = Contact {
            peer_url: SENDER.to_owned(),
            cluster_id: OTHER,
            addressed: 1,
        };
        let mut seen = Observations::default();
        seen.record(local.peer_urls(), BTreeSet::from([contact]), self.latest.clone());
        let listing = local.next_listing(&seen);
        let local = Local {
            listing: listing.as_ref(),
            ..local
        };
        let action = local.conflict(&seen).expect("each conflict is reported").0;
        (action, local.report(&seen, CheckState::Starting, false))
    }
}

#[test]
fn only_the_voters_that_requests_reach_now_count() {
    let mut setup = Setup::of(5);
    setup.reach(2);
    assert_eq!(setup.action(), Action::Warn);
    let second = setup.at(&url(2)).clone();
    setup.latest.insert(url(4), second);
    assert_eq!(setup.action(), Action::Warn, "member 2 responds at two URLs");
    setup.reach(3);
    assert_eq!(setup.action(), Action::Block);
    setup.at(&url(3)).report.reached_by.clear();
    assert_eq!(setup.action(), Action::Warn);
}

#[test]
fn a_cluster_without_a_leader_stops_only_a_cluster_without_writes() {
    let mut setup = Setup::of(3);
    setup.reach(2);
    setup.at(SENDER).is_led = false;
    assert_eq!(setup.action(), Action::Warn);
    setup.is_unwritten = true;
    assert_eq!(setup.action(), Action::Block);
}

#[test]
fn a_request_counts_only_if_its_cluster_responds_at_the_url_of_the_sender() {
    let mut setup = Setup::of(3);
    setup.reach(2);
    let other = setup.latest.insert(SENDER.to_owned(), serving(OWN, 3, Vec::new())).unwrap();
    setup.latest.insert(url(3), other);
    assert_eq!(setup.action(), Action::Warn);
}

#[test]
fn a_request_for_another_url_stops_a_single_member_only_if_that_url_leads_to_it() {
    let mut setup = Setup::of(1);
    setup.config.advertise.peer_url = "http://alias".to_owned();
    assert_eq!(setup.action(), Action::Warn);
    setup.latest.insert(url(1), serving(OWN, 1, Vec::new()));
    assert_eq!(setup.action(), Action::Block);
}

#[test]
fn a_member_with_writes_follows_only_the_stored_claim_of_a_peer() {
    let mut setup = Setup::of(3);
    let of_0_4_0 = serde_json::json!({"state": "blocked", "listed_by": OTHER});
    setup.at(&url(2)).report = serde_json::from_value(of_0_4_0).unwrap();
    assert_eq!(setup.action(), Action::Warn);
    setup.at(&url(2)).report.has_stored_claim = true;
    assert_eq!(setup.action(), Action::Block);
}

#[test]
fn the_reused_addresses_of_an_outdated_list_do_not_stop_a_member_with_a_leader() {
    let mut setup = Setup::of(3);
    let other = setup.at(SENDER).clone();
    for id in 1..=3 {
        let peer_url = if id == 1 { url(1) } else { format!("http://former{id}") };
        if id != 1 {
            setup.latest.insert(peer_url.clone(), other.clone());
        }
        setup.config.cluster.members.push(InitialMember { id, peer_url });
    }
    assert_eq!(setup.action(), Action::Warn);
}

#[test]
fn a_stored_claim_ends_when_the_other_cluster_lists_only_a_minority() {
    let mut setup = Setup::of(3);
    setup.stored = Listing::stored(Claim {
        cluster_id: OTHER,
        peer_urls: vec![url(2), url(3), SENDER.to_owned()],
        voters: vec![1, 2, 3],
        is_confirmed: true,
    });
    setup.at(SENDER).members.retain(|record| record.id != 3);
    assert_eq!(setup.action(), Action::Block);
    setup.at(SENDER).members.retain(|record| record.id != 2);
    assert_eq!(setup.action(), Action::Warn);
    setup.at(SENDER).is_led = false;
    assert_eq!(setup.action(), Action::Block, "the table can be incomplete");
}

#[test]
fn two_of_five_old_members_do_not_stop_a_recovered_member_with_the_first_list() {
    let mut setup = Setup::of(1);
    setup.recovered_from = Some(OTHER);
    setup.config.cluster.members = (1..=3).map(|id| InitialMember { id, peer_url: url(id) }).collect();
    setup.latest.clear();
    for id in [2, 3] {
        let table = (1..=5).map(|id| record(id, url(id))).collect();
        setup.latest.insert(url(id), serving(OTHER, id, table));
    }
    assert_eq!(setup.action(), Action::Block);
    setup.latest.values_mut().for_each(|old| old.is_led = false);
    assert_eq!(setup.action(), Action::Warn);
}
