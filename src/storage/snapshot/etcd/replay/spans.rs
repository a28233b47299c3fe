//! Key ranges in etcd's notation, and their unions.

use std::ops::Bound;

use bytes::Bytes;

/// The keys from `start` up to but excluding `end`. Without an end, there is no upper bound.
#[derive(Debug, Clone)]
pub(super) struct Span {
    pub(super) start: Bytes,
    end: Option<Bytes>,
}

impl Span {
    /// An empty `range_end` means one key, and a zero byte means no upper bound.
    pub(super) fn new(key: &Bytes, range_end: &Bytes) -> Span {
        let end = match &range_end[..] {
            [] => Some([key, &[0][..]].concat().into()),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Span { start: key.clone(), end }
    }

    pub(super) fn single(key: &Bytes) -> Span {
        Span::new(key, &Bytes::new())
    }

    /// Returns bounds that are in order, also for a reversed range.
    pub(super) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        let end = self.end.as_ref().map(|end| &end.max(&self.start)[..]);
        (Bound::Included(&self.start), end.map_or(Bound::Unbounded, Bound::Excluded))
    }

    pub(super) fn is_reversed(&self) -> bool {
        !self.ends_after(&self.start)
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    fn reaches(&self, end: Option<&Bytes>) -> bool {
        self.end.as_ref().is_none_or(|own| end.is_some_and(|end| end <= own))
    }
}

/// Sorted spans that neither overlap nor touch.
#[derive(Debug)]
pub(super) struct Spans(Vec<Span>);

impl Spans {
    pub(super) fn union(mut spans: Vec<Span>) -> Spans {
        spans.retain(|span| span.ends_after(&span.start));
        spans.sort_by(|one, other| one.start.cmp(&other.start));
        spans.dedup_by(|next, merged| {
            let touches = merged.reaches(Some(&next.start));
            if touches && !merged.reaches(next.end.as_ref()) {
                merged.end = next.end.take();
            }
            touches
        });
        Spans(spans)
    }

    fn around(&self, key: &[u8]) -> Option<&Span> {
        let after = self.0.partition_point(|span| &span.start[..] <= key);
        self.0.get(after.checked_sub(1)?).filter(|span| span.ends_after(key))
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.around(key).is_some()
    }

    pub(super) fn covers(&self, span: &Span) -> bool {
        self.around(&span.start)
            .is_some_and(|own| own.reaches(span.end.as_ref()) && span.ends_after(&own.start))
    }
}
