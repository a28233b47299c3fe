//! Scripted histories of one lease, with leader changes and hung disks.

use metcd_core::replica::{LeaderReply, LeaderRequest};
use metcd_core::state::command::{Body, LeaseExpiries, LeaseExpiry, LeaseGrant};

use super::cluster::Cluster;
use super::{HOUR, MINUTE, Run, SECOND, command};

/// The longest TTL whose grant does not keep its recorded expiry.
const SHORT: u64 = MINUTE - 1;
const FAILOVERS: [fn(&mut Cluster); 3] = [Cluster::transfer, |cluster| cluster.restart(false), |cluster| cluster.restart(true)];

impl Run {
    fn remaining_ms(&mut self, lease: u64) -> u64 {
        match self.cluster.request(LeaderRequest::TimeToLive { lease }) {
            Ok(LeaderReply::Lease { remaining_ms, .. }) => remaining_ms,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether a renewal needs a commit. It has succeeded afterwards.
    fn renewal_waits(&mut self, lease: u64) -> bool {
        self.cluster.hang_disks();
        let response = self.cluster.try_request(LeaderRequest::KeepAlive { lease, left_ms: None });
        // The commit takes a tick.
        self.cluster.pass(100);
        self.cluster.resume_disks();
        assert!(self.cluster.reader().lease(lease).is_some());
        response.is_none()
    }

    /// Grants a lease whose expiry the oracle does not check.
    fn grant_unchecked(&mut self, ttl_ms: u64) -> u64 {
        let granted = self.write(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 0 }));
        granted.into_lease_grant().unwrap().id
    }

    fn pass_seconds(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.cluster.pass(SECOND));
    }

    /// Renews three times, with pauses of half the TTL, while no disk completes a write.
    fn renew_on_hung_disks(&mut self, lease: u64, ttl_ms: u64) {
        self.cluster.hang_disks();
        self.renew(lease, ttl_ms);
        for _ in 0..2 {
            self.idle(ttl_ms / 2);
            self.renew(lease, ttl_ms);
        }
    }
}

#[test]
fn punctual_holder_needs_no_commit_after_a_grant() {
    for ttl_ms in [10 * SECOND, SHORT] {
        for pause_ms in [0, ttl_ms / 2] {
            let mut run = Run::new(0, 3);
            let lease = run.grant(ttl_ms);
            run.idle(pause_ms);
            run.renew_on_hung_disks(lease, ttl_ms);
            run.cluster.cut_power();
            assert!(run.remaining_ms(lease) >= ttl_ms - 200, "the withdrawal can have been lost");
        }
    }
}

#[test]
fn punctual_holder_needs_no_commit_after_failovers() {
    for fail_over in FAILOVERS {
        let mut run = Run::new(0, 3);
        let lease = run.grant(SHORT);
        for _ in 0..2 {
            run.idle(10 * SECOND);
            fail_over(&mut run.cluster);
        }
        run.idle(19 * SECOND);
        run.renew_on_hung_disks(lease, SHORT);
        run.cluster.cut_power();
        assert!(run.remaining_ms(lease) >= SHORT - 200);
    }
}

#[test]
fn record_that_the_previous_release_passes_on_is_withdrawn() {
    let mut run = Run::new(0, 3);
    let lease = run.grant(SHORT);
    run.idle(10 * SECOND);
    let ends_ms = Some(run.cluster.reader().cluster_time_ms() + SHORT);
    run.write(Body::LeaseExpiries(LeaseExpiries {
        term: run.cluster.term(),
        leases: vec![LeaseExpiry { id: lease, ends_ms }],
    }));
    run.cluster.transfer();
    run.idle(15 * SECOND);
    run.renew_on_hung_disks(lease, SHORT);
}

#[test]
fn late_renewal_waits_for_a_commit_and_delays_no_other_lease() {
    let mut run = Run::new(0, 3);
    let (late, punctual) = (run.grant(MINUTE), run.grant(HOUR));
    run.renew(punctual, HOUR);
    run.idle(40 * SECOND);
    run.cluster.hang_disks();
    let renewal = LeaderRequest::KeepAlive {
        lease: late,
        left_ms: None,
    };
    assert_eq!(run.cluster.try_request(renewal), None);
    run.renew(punctual, HOUR);
    run.cluster.resume_disks();
    assert_eq!(run.remaining_ms(late), MINUTE);
    assert_eq!(run.cluster.reader().lease_expiry(late), None);
}

#[test]
fn late_holder_of_many_leases_waits_for_one_commit_per_round() {
    for fail_over in [
        |_: &mut Cluster| {},
        Cluster::transfer,
        |cluster: &mut Cluster| cluster.restart(false),
    ] {
        let mut run = Run::new(0, 3);
        let leases: Vec<u64> = (0..10).map(|_| run.grant_unchecked(SHORT)).collect();
        for _ in 0..4 {
            run.pass_seconds(40);
            fail_over(&mut run.cluster);
            let mut waits = 0;
            for &lease in &leases {
                waits += u32::from(run.renewal_waits(lease));
                run.pass_seconds(1);
            }
            assert!(waits <= 1, "{waits} renewals have waited");
        }
    }
}

#[test]
fn holder_that_misses_several_leaders_waits_for_one_commit() {
    for fail_over in FAILOVERS {
        let mut run = Run::new(0, 3);
        let leases: Vec<u64> = (0..10).map(|_| run.grant_unchecked(SHORT)).collect();
        for _ in 0..3 {
            run.pass_seconds(20);
            fail_over(&mut run.cluster);
        }
        run.pass_seconds(20);
        assert_eq!(leases.iter().filter(|lease| run.renewal_waits(**lease)).count(), 1);
    }
}

#[test]
fn abandoned_lease_expires_despite_late_holders_and_failovers() {
    for ttl_ms in [SHORT, MINUTE] {
        let mut run = Run::new(0, 3);
        let abandoned = run.grant_unchecked(ttl_ms);
        let mut led_ms = 0;
        while run.cluster.reader().lease(abandoned).is_some() {
            assert!(led_ms < 7 * MINUTE / 2);
            let late = run.grant_unchecked(10 * SECOND);
            run.pass_seconds(8);
            run.renewal_waits(late);
            run.pass_seconds(2);
            led_ms += 10 * SECOND;
            run.cluster.transfer();
        }
    }
}

#[test]
fn successor_with_another_election_timeout_keeps_the_ttl_of_a_renewal() {
    for ttl_ms in [SHORT, MINUTE] {
        for (ticks, successor_ticks) in [(100, 10), (10, 4)] {
            for pause_ms in [400, 4 * SECOND] {
                let mut run = Run::new(0, 3);
                run.cluster.election_ticks = ticks;
                run.cluster.restart(true);
                run.cluster.election_ticks = successor_ticks;
                // Another client writes between the grant and its withdrawal.
                let grant = command(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 7 }));
                run.cluster.write(&grant);
                run.cluster.set_now(run.cluster.now_ms + pause_ms);
                run.change_key(false);
                run.cluster.hang_disks();
                let response = run.cluster.try_request(LeaderRequest::KeepAlive { lease: 7, left_ms: None });
                run.cluster.cut_power();
                let remaining_ms = run.remaining_ms(7);
                assert!(response.is_none() || remaining_ms >= ttl_ms - 200, "{remaining_ms} ms remain");
            }
        }
    }
}

#[test]
fn failovers_give_a_short_lease_the_grace_period() {
    let mut run = Run::new(0, 3);
    let lease = run.grant_unchecked(2 * SECOND);
    for _ in 0..4 {
        run.pass_seconds(1);
        run.cluster.transfer();
        assert!(run.remaining_ms(lease) >= 1_800);
        run.cluster.pass(100);
    }
}

#[test]
fn abandoned_lease_expires_despite_constant_failovers() {
    for ttl_ms in [SHORT, MINUTE] {
        for fail_over in FAILOVERS {
            let mut run = Run::new(0, 3);
            let lease = run.grant(ttl_ms);
            let mut led_ms = 0;
            while run.cluster.reader().lease(lease).is_some() {
                assert!(led_ms < 2 * MINUTE);
                run.idle(3 * SECOND);
                led_ms += 3 * SECOND;
                fail_over(&mut run.cluster);
            }
        }
    }
}

#[test]
fn failovers_pass_on_the_remaining_time_and_a_grace_period() {
    let mut run = Run::new(0, 3);
    let lease = run.grant(SHORT);
    run.idle(2 * SECOND);
    let index = run.cluster.reader().applied_index();
    for _ in 0..3 {
        run.renew(lease, SHORT);
        run.idle(20 * SECOND);
    }
    assert_eq!(run.cluster.reader().applied_index(), index, "regular renewals need no entries");
    run.idle(20 * SECOND);
    run.cluster.transfer();
    assert!((19 * SECOND..=21 * SECOND).contains(&run.remaining_ms(lease)));
    run.idle(19 * SECOND);
    run.cluster.restart(true);
    run.idle(4 * SECOND);
    run.renew(lease, SHORT);
    run.fail_over();
    assert!(run.remaining_ms(lease) >= 59 * SECOND);
    assert_eq!(run.finish().faults, [].into());
}

#[test]
fn failover_after_a_slow_grant_keeps_the_ttl_from_the_response() {
    for ttl_ms in [SHORT, MINUTE] {
        let mut run = Run::new(0, 3);
        run.cluster
            .write_slowly(&command(Body::LeaseGrant(LeaseGrant { ttl_ms, id: 7 })), 4 * SECOND);
        run.cluster.restart(true);
        assert!(run.remaining_ms(7) >= 59 * SECOND);
    }
}

#[test]
fn long_lease_keeps_its_remaining_time_through_failovers() {
    for ttl_ms in [MINUTE, 24 * HOUR] {
        let mut run = Run::new(0, 3);
        let lease = run.grant(ttl_ms);
        for fail_over in FAILOVERS {
            run.idle(ttl_ms / 6);
            // Neither the first renewal of a similar lease nor a late holder prolongs it.
            let others = [ttl_ms, 3 * SECOND].map(|ttl_ms| run.grant_unchecked(ttl_ms));
            run.pass_seconds(2);
            assert_eq!(others.map(|other| run.renewal_waits(other)), [true, true]);
            let before_ms = run.remaining_ms(lease);
            fail_over(&mut run.cluster);
            let after_ms = run.remaining_ms(lease);
            assert!(after_ms.abs_diff(before_ms) <= SECOND, "{before_ms} ms have become {after_ms} ms");
        }
        assert_eq!(run.finish().faults, [].into());
    }
}

#[test]
fn only_the_first_renewal_of_a_long_lease_needs_a_commit() {
    for fail_over in FAILOVERS {
        let mut run = Run::new(0, 3);
        let lease = run.grant(HOUR);
        run.idle(20 * MINUTE);
        fail_over(&mut run.cluster);
        assert!(run.renewal_waits(lease));
        run.renew_on_hung_disks(lease, HOUR);
        run.cluster.cut_power();
        assert!(run.remaining_ms(lease) >= HOUR - 200);
    }
}

#[test]
fn holder_of_many_long_leases_waits_about_one_second_per_round() {
    // The holder is punctual or late.
    for pause in [20, 45] {
        for fail_over in [|_: &mut Cluster| {}, Cluster::transfer] {
            let mut run = Run::new(0, 3);
            let bystander = run.grant_unchecked(HOUR);
            let leases: Vec<u64> = (0..40).map(|_| run.grant_unchecked(MINUTE)).collect();
            let record = run.cluster.reader().lease_expiry(bystander);
            for _ in 0..2 {
                run.pass_seconds(pause);
                fail_over(&mut run.cluster);
                let waits = leases.iter().filter(|lease| run.renewal_waits(**lease)).count();
                assert!(waits <= 11, "{waits} renewals have waited for 100 ms");
            }
            assert!(record.is_some() && run.cluster.reader().lease_expiry(bystander) == record);
        }
    }
}

#[test]
fn stalled_first_renewal_prolongs_no_similar_lease() {
    let mut run = Run::new(0, 3);
    let [renewed, bystander] = [HOUR; 2].map(|ttl_ms| run.grant_unchecked(ttl_ms));
    run.pass_seconds(60);
    run.cluster.hang_disks();
    assert_eq!(
        run.cluster.try_request(LeaderRequest::KeepAlive {
            lease: renewed,
            left_ms: None
        }),
        None
    );
    (0..20).for_each(|_| run.cluster.pass(100));
    run.cluster.resume_disks();
    run.cluster.restart(true);
    assert!(run.remaining_ms(bystander) <= HOUR - 55 * SECOND);
}

#[test]
fn slow_grant_of_a_long_lease_delays_no_immediate_renewal_and_is_recorded_later() {
    for is_renewed in [true, false] {
        let mut run = Run::new(0, 3);
        run.cluster
            .write_slowly(&command(Body::LeaseGrant(LeaseGrant { ttl_ms: MINUTE, id: 7 })), 3 * SECOND);
        if is_renewed {
            assert!(!run.renewal_waits(7));
        }
        run.pass_seconds(20);
        run.cluster.transfer();
        assert_eq!(run.remaining_ms(7) > 42 * SECOND, is_renewed);
        assert_eq!(run.renewal_waits(7), !is_renewed);
    }
}
