//! The structure of bbolt files.

use std::sync::Arc;

use metcd_storage::snapshot::etcd::EtcdFileError;
use metcd_storage::snapshot::etcd::bbolt::{Database, Writer};

type Records = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns records with keys of 17 bytes, the size of a revision key in etcd.
fn records(count: usize, value_bytes: usize) -> Records {
    (0..count)
        .map(|n| (format!("{n:017}").into_bytes(), vec![n as u8; value_bytes]))
        .collect()
}

fn write(page_bytes: usize, records: &Records) -> Vec<u8> {
    let mut writer = Writer::new(page_bytes);
    records.iter().for_each(|(key, value)| writer.put(key, value));
    writer.end_bucket("key");
    let layout = writer.finish();
    let file = [layout.meta_pages(), writer.take_pages()].concat();
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

fn read(file: Vec<u8>) -> Result<Records, EtcdFileError> {
    let mut cursor = Database::open(Arc::new(file))?.bucket("key")?.unwrap();
    let mut records = Vec::new();
    while let Some((key, value)) = cursor.next_record()? {
        records.push((key.to_vec(), value.to_vec()));
    }
    Ok(records)
}

fn number(file: &[u8], at: usize, bytes: usize) -> usize {
    file[at..at + bytes]
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// Checks a tree without the reader under test. Appends its pages to `used`, and returns its first key and its height.
fn check_tree<'a>(file: &'a [u8], page_bytes: usize, page: usize, used: &mut Vec<usize>) -> (&'a [u8], usize) {
    let start = page * page_bytes;
    let (kind, count) = (number(file, start + 8, 2), number(file, start + 10, 2));
    used.extend(page..=page + number(file, start + 12, 4));
    let key = |element: usize, field: usize| &file[element + number(file, element + field, 4)..][..number(file, element + field + 4, 4)];
    if kind == 2 {
        return (if count == 0 { &[] } else { key(start + 16, 4) }, 1);
    }
    assert!(kind == 1 && count >= 2, "page {page} has kind {kind} and {count} children");
    let mut heights = Vec::new();
    for element in (1..=count).map(|n| start + 16 * n) {
        let (first_key, height) = check_tree(file, page_bytes, number(file, element + 8, 8), used);
        assert_eq!(key(element, 0), first_key);
        heights.push(height);
    }
    assert!(heights.iter().all(|height| *height == heights[0]), "{heights:?}");
    (key(start + 16, 0), heights[0] + 1)
}

/// Checks the file for these records, and returns the height of its tree.
fn check(page_bytes: usize, records: Records) -> usize {
    let file = write(page_bytes, &records);
    let (root, pages) = (number(&file, 32, 8), number(&file, 56, 8));
    let bucket = number(&file, root * page_bytes + 32 + "key".len(), 8);
    let mut used = vec![0, 1, root];
    let (_, height) = check_tree(&file, page_bytes, bucket, &mut used);
    used.sort_unstable();
    assert!(used.into_iter().eq(0..pages), "a page is unused or used twice");
    assert!(read(file).unwrap() == records);
    height
}

#[test]
fn each_branch_has_two_children_around_the_capacity_of_a_page() {
    // Each record fills a leaf, and a branch has space for 123 children.
    let heights = [0, 1, 2, 122, 123, 124, 125, 126].map(|leaves| check(4096, records(leaves, 3000)));
    assert_eq!(heights, [1, 1, 2, 2, 2, 3, 3, 3]);
    (243..=250).for_each(|leaves| assert_eq!(check(4096, records(leaves, 3000)), 3));
}

#[test]
fn trees_of_many_levels_are_valid_for_each_number_of_leaves() {
    for page_bytes in [128, 256] {
        let highest = (0..300).map(|leaves| check(page_bytes, records(leaves, page_bytes / 2))).max();
        assert!(highest >= Some(5), "{highest:?}");
    }
}

#[test]
fn records_and_keys_can_exceed_a_page() {
    for value_bytes in (4096 - 52..4096 - 46).chain([0, 8192 - 49, 8192 - 48, 70_000]) {
        check(4096, records(5, value_bytes));
    }
    check(128, (0..40_u8).map(|n| (vec![n; 300], Vec::new())).collect());
    check(65536, records(5000, 10));
}

#[test]
fn second_meta_page_replaces_a_torn_first_one() {
    for page_bytes in [4096, 65536] {
        let mut file = write(page_bytes, &records(3, 10));
        file[40] ^= 1;
        assert_eq!(read(file.clone()).unwrap(), records(3, 10));
        file[page_bytes + 40] ^= 1;
        assert!(read(file).unwrap_err().to_string().contains("no valid meta page"));
    }
}

#[test]
fn invalid_pages_are_reported() {
    // Pages 2 to 4 are leaves, and page 5 is their branch.
    let (leaf, first_child) = (2 * 4096, 5 * 4096 + 24);
    for (at, byte, expected) in [
        (first_child, 5, "do not form a tree"),
        (first_child, 3, "out of order"),
        (first_child, 1, "outside of its 7 pages"),
        (first_child, 7, "outside of its 7 pages"),
        (leaf, 9, "page 2 has an invalid header"),
        (leaf + 8, 16, "page 2 has an invalid header"),
        (leaf + 11, 1, "page 2 has an invalid header"),
        (leaf + 12, 5, "page 2 has an invalid length"),
        (leaf + 16, 1, "nested bucket"),
        (leaf + 31, 255, "a record exceeds page 2"),
    ] {
        let mut file = write(4096, &records(3, 3000));
        file[at] = byte;
        let error = read(file).unwrap_err().to_string();
        assert!(error.contains(expected), "{at}: {error}");
    }
}
