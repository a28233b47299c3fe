//! The `id` of a server-sent event. With `initial=true`, it identifies the cluster and the revision. Otherwise it is the revision.
//!
//! Such an ID is `MARK + (cluster + STEP * revision) % MARK`. Another cluster reads it as a random revision below 2^62. It has almost
//! certainly not reached that revision, and sends a new state. A member that knows only revisions as IDs does the same, whereas an ID that
//! is no number would get 400, after which an `EventSource` never reconnects. The IDs fit into an `i64`.

/// Above each revision.
const MARK: u64 = 1 << 62;
/// Above the error of an ID that was converted to a 64-bit float, which must not become a nearby revision.
const STEP: u64 = 2049;
/// `STEP * INVERSE % MARK` is 1.
const INVERSE: u64 = 4_575_674_805_008_726_017;

pub(super) fn of(cluster: u64, revision: u64) -> u64 {
    MARK + cluster.wrapping_add(STEP.wrapping_mul(revision)) % MARK
}

/// Returns the revision that an ID of either kind has in this cluster.
pub(super) fn revision(cluster: u64, id: u64) -> u64 {
    if id < MARK {
        return id;
    }
    id.wrapping_sub(cluster).wrapping_mul(INVERSE) % MARK
}

#[cfg(test)]
mod tests {
    use metcd_core::testing::random::Random;

    use super::*;

    #[test]
    fn only_the_exact_id_in_its_cluster_is_a_nearby_revision() {
        let mut random = Random(1);
        for _ in 0..10_000 {
            let (cluster, other, at) = (random.draw(), random.draw(), random.scaled(1 << 53));
            let id = of(cluster, at);
            assert!(i64::try_from(id).is_ok());
            assert_eq!((revision(cluster, id), revision(cluster, at)), (at, at));
            assert!(revision(other, id).abs_diff(at) > 1 << 32);
            let error = 1 + random.below(1024);
            for rounded in [id - error, id + error] {
                assert!(revision(cluster, rounded).abs_diff(at) > 1 << 50);
            }
        }
    }
}
