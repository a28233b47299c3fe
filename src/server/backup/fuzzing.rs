//! See [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use bytes::Bytes;
use prost::Message as _;

use super::catalog::{Catalog, Target};
use super::destination::Listed;
use super::envelope::{Compressed, Keys, decompress};
use super::records::ChangesRecord;

/// Uses the input as an object, as the content of an object, as a response with a listing, and as its lines.
pub(crate) fn objects(data: &[u8]) {
    let keys = Keys::default();
    drop((keys.open("name", data), decompress(data)));
    let opened = keys
        .seal("name", &Compressed::new(data))
        .and_then(|object| keys.open("name", &object));
    assert!(opened.is_ok_and(|content| content == data), "a sealed object must open");
    drop(ChangesRecord::decode(Bytes::copy_from_slice(data)).map(|record| record.decode_entries("name")));

    let listing = String::from_utf8_lossy(data);
    assert!(
        super::listing::without_invalid_names(&listing).len() <= listing.len(),
        "the filter only omits text"
    );

    let mut catalog = Catalog::default();
    let listed = |name: &str| Listed {
        name: name.to_owned(),
        bytes: 1,
    };
    catalog.add(listing.lines().map(listed).collect());
    drop([Target::Latest, Target::Revision(5), Target::Time(5)].map(|target| catalog.plan(target)));
    for window in catalog.windows() {
        assert!(
            window.fulls.iter().all(|full| full.point.index <= window.end.index),
            "a window contains its full backups"
        );
    }
}
