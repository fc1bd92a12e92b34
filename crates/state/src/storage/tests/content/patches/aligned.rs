//! A multipart object is stored once, and is aligned without a copy.

use minfs_proto::objects::object_keys::ATTRIBUTES;

use super::*;
use crate::domain::formats::WITH_ALIGNMENT;

/// Returns a state in which `/object` consists of parts with these sizes, in blocks of 4 bytes, and its content.
fn uploaded(sizes: &[usize]) -> (Mount, Vec<u8>, Vec<String>) {
    let mut mount = Mount::new(4);
    raise(&mut mount.storage, WITH_ALIGNMENT);
    let names = Vec::from_iter((0..sizes.len()).map(|number| format!("/{number}")));
    let mut content = Vec::new();
    for (name, size) in names.iter().zip(sizes) {
        let part = Vec::from_iter((0..*size).map(|at| (content.len() + at) as u8));
        mount.apply(touch(name)).unwrap();
        let source = mount.stage(name, &part);
        mount.write_at(name, 0, source).unwrap();
        content.extend(part);
    }
    let mut op = join("/object", &Vec::from_iter(names.iter().map(String::as_str)));
    if let Op::Client(ClientOp::Compose { attributes, .. }) = &mut op {
        let json = br#"{"content":{"has_packed_parts":true}}"#.to_vec();
        attributes.extended.extend([(ATTRIBUTES.to_owned(), Some(json))]);
    }
    mount.apply(op).unwrap();
    (mount, content, names)
}

/// Aligns `/object` in at most `steps` commands, and checks the result.
fn align(mount: &mut Mount, content: &[u8], steps: usize) {
    let before = mount.file("/object");
    let next_block = counters(&mount.storage).next_block;
    for _ in 0..steps {
        let waiting = mount
            .storage
            .reader()
            .read(|view| view.next_rewrite(&(InodeId::NONE, String::new())));
        assert_eq!(waiting.unwrap(), None);
        mount
            .apply(
                ClientOp::Align {
                    target: target("/object"),
                }
                .into(),
            )
            .unwrap();
    }
    let after = mount.file("/object");
    assert!(before.is_uneven() && !after.is_uneven());
    assert!(mount.blocks(&after) == Vec::from_iter(content.chunks(4)));
    let shown = |file: &Entry| {
        (
            file.inode,
            file.stored(),
            file.mtime(),
            file.ctime(),
            file.attributes.clone(),
        )
    };
    assert_eq!(shown(&before), shown(&after));
    assert_eq!(counters(&mount.storage).next_block, next_block);
}

#[test]
fn aligned_blocks_have_the_same_bytes_and_are_freed_with_their_file() {
    for sizes in [
        &[5, 1][..],
        &[5, 5, 5, 5, 5],
        &[8, 7, 9, 16, 2],
        &[6, 6],
        &[13, 50, 4],
    ] {
        let (mut mount, content, names) = uploaded(sizes);
        align(&mut mount, &content, 1);
        mount.tables();
        mount.assert_all_goes(&Vec::from_iter(
            names.iter().map(String::as_str).chain(["/object"]),
        ));
    }
}

#[test]
fn an_object_with_the_most_parts_is_aligned_in_steps() {
    let (mut mount, content, _) = uploaded(&[5; 10_000]);
    align(&mut mount, &content, 10);
}
