//! Shortest separator keys between adjacent pages.

use std::fmt;

/// Maximum length stored without a heap allocation.
const INLINE: usize = 22;

#[derive(Clone)]
pub(super) enum Separator {
    /// Length and inline bytes.
    Short(u8, [u8; INLINE]),
    Long(Box<[u8]>),
}

impl Separator {
    pub(super) fn new(bytes: &[u8]) -> Separator {
        let mut inline = [0; INLINE];
        match inline.get_mut(..bytes.len()) {
            Some(room) => {
                room.copy_from_slice(bytes);
                Separator::Short(bytes.len() as u8, inline)
            }
            None => Separator::Long(bytes.into()),
        }
    }

    /// Returns the shortest separator in `(low, high]`. Requires `low < high`.
    pub(super) fn between(low: &[u8], high: &[u8]) -> Separator {
        let common = low.iter().zip(high).take_while(|(low, high)| low == high).count();
        Separator::new(high.get(..=common).unwrap_or(high))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Separator::Short(len, inline) => inline.get(..usize::from(*len)).unwrap_or(inline),
            Separator::Long(bytes) => bytes,
        }
    }

    /// Heap bytes used.
    pub(super) fn heap(&self) -> usize {
        match self {
            Separator::Short(..) => 0,
            Separator::Long(bytes) => bytes.len(),
        }
    }
}

impl Default for Separator {
    fn default() -> Separator {
        Separator::new(&[])
    }
}

impl fmt::Debug for Separator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Separator").field(&self.bytes()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0u8), Just(1u8), any::<u8>()], 0..60)
    }

    proptest! {
        #[test]
        fn separator_lies_between_its_keys(a in bytes(), b in bytes(), common in bytes()) {
            prop_assume!(a != b);
            let (low, high) = if a < b { (a, b) } else { (b, a) };
            let (low, high) = ([&common[..], &low].concat(), [&common[..], &high].concat());
            let separator = Separator::between(&low, &high);
            prop_assert!(separator.bytes() > &low[..] && separator.bytes() <= &high[..]);
        }
    }
}
