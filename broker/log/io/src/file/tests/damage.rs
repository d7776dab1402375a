//! Tests opening a log whose files are torn, damaged or missing.

use super::*;

#[test]
fn long_blocks_are_read_together_and_damage_in_one_is_noticed() {
    let options = FileWalOptions {
        segment_bytes: 4 << 20,
        ..small()
    };
    let (data, mut wal) = fresh(options);
    for fill in 1..=6 {
        put(&mut wal, &[vec![fill; 300_000]]);
    }
    let path = segment(data.path(), 1);
    flip(&path, layout(&path)[2].0 + 1000);
    (1..=6).for_each(|seq| wal.read(seq, seq).unwrap());
    let mut intact = Vec::new();
    event(&mut wal, |event| {
        if let WalEvent::Read { seq, result, .. } = event {
            let is_intact = result.as_ref().is_ok_and(|it| !it.is_salvaged());
            assert!(!is_intact || result.as_ref().unwrap().bytes()[1000] == *seq as u8);
            intact.push((*seq, is_intact));
        }
        intact.len() == 6
    });
    intact.sort_unstable();
    assert_eq!(intact, Vec::from_iter((1..=6).map(|seq| (seq, seq != 3))));
}

#[test]
fn a_last_block_cut_at_any_byte_keeps_its_earlier_records_and_starts() {
    let (data, mut wal) = fresh(small());
    put(&mut wal, &[b"first".to_vec()]);
    put(&mut wal, &[vec![1; 700], vec![2; 700], vec![3; 300]]);
    drop(wal);
    let (at, header) = layout(&segment(data.path(), 1))[1];
    let end = at + HEADER_LEN + header.payload_len as usize;
    for cut in (end - 308..end).chain([at, at + 1, at + 63, at + 64, at + 800]) {
        let data = copy(data.path());
        super::cut(&segment(data.path(), 1), cut as u64);
        let (got, torn, mut wal) = recover(data.path(), 2).unwrap();
        let kept = [HEADER_LEN + 708, HEADER_LEN + 1416]
            .iter()
            .filter(|e| at + **e <= cut)
            .count();
        assert_eq!(got[0], (1, vec![b"first".to_vec()]));
        assert_eq!(got.get(1).map_or(0, |c| c.1.len()), kept, "cut at {cut}");
        assert_eq!(torn.is_some(), cut > at);
        let next = put(&mut wal, &[b"more".to_vec()]);
        assert_eq!(next, if kept > 0 { 3 } else { 2 });
        drop(wal);
        // The truncation is permanent, so the next recovery reports no torn tail.
        let (got, torn, _) = recover(data.path(), 3).unwrap();
        assert_eq!((got.len() as u64, torn), (next, None));
        assert_eq!(got.last().unwrap().1, vec![b"more".to_vec()]);
    }
}

#[test]
fn a_flipped_byte_in_an_earlier_block_names_file_and_offset() {
    let (data, mut wal) = fresh(small());
    for i in 0..20 {
        put(&mut wal, &[vec![i; 2000], vec![i; 3000]]);
    }
    drop(wal);
    let (first, second) = (
        layout(&segment(data.path(), 1)),
        layout(&segment(data.path(), 2)),
    );
    assert!(second.len() > 3);
    let cases = [
        (1, first[0].0 + 30),
        (1, first[2].0 + 5000),
        (1, first[3].0 + 8191),
        (2, second[0].0),
        (2, second[1].0 + 100),
    ];
    for (id, at) in cases {
        let data = copy(data.path());
        let path = segment(data.path(), id);
        edit(&path, |raw| raw[at] ^= 0x10);
        let found = recover(data.path(), 2).map(|(_, torn, _)| torn);
        let Err(error @ WalError::Corrupt { file, offset, .. }) = &found else {
            panic!("damage at {at} of segment {id} was not noticed: {found:?}")
        };
        assert_eq!(*file, path);
        let (offset, text) = (*offset as usize, error.to_string());
        assert!(offset <= at && at - offset < 8192, "{offset} for {at}");
        assert!(text.contains("vela repair"), "{text}");
        assert!(text.contains(".seg"), "{text}");
    }
}

/// After a clean shutdown the last block is empty, so losing it loses no data. All earlier blocks
/// were committed.
#[test]
fn after_a_clean_end_only_the_empty_last_block_may_be_damaged() {
    let (data, mut wal) = fresh(small());
    put(&mut wal, &[b"a".to_vec()]);
    put(&mut wal, &[b"b".to_vec()]);
    wal.put_checkpoint(1, 2, Bytes::from_static(b"state"))
        .unwrap();
    wal.close().unwrap();
    let blocks = layout(&segment(data.path(), 1));
    let (last, header) = *blocks.last().unwrap();
    assert_eq!((blocks.len(), header.records), (3, 0));
    let cut = |at: usize| move |path: &Path| cut(path, at as u64);
    for (at, _) in &blocks[..2] {
        let data = copy(data.path());
        cut(at + 10)(&segment(data.path(), 1));
        assert!(
            matches!(recover(data.path(), 2), Err(WalError::Corrupt { .. })),
            "cut at {at}"
        );
    }
    let flipped = |at: usize| move |path: &Path| flip(path, at);
    type Damage = Box<dyn Fn(&Path)>;
    let damages: [(&str, Damage); 6] = [
        ("gone", Box::new(cut(last))),
        ("its header cut", Box::new(cut(last + 10))),
        ("its padding cut", Box::new(cut(last + HEADER_LEN))),
        ("its magic number flipped", Box::new(flipped(last))),
        ("its header flipped", Box::new(flipped(last + 30))),
        ("its padding flipped", Box::new(flipped(last + PAGE - 1))),
    ];
    for (name, damage) in damages {
        let data = copy(data.path());
        damage(&segment(data.path(), 1));
        let (found, torn, mut wal) = recover(data.path(), 2).unwrap();
        let whole = vec![(1, vec![b"a".to_vec()]), (2, vec![b"b".to_vec()])];
        assert_eq!(found, whole, "{name}");
        let torn = torn.unwrap();
        assert_eq!(
            (torn.seq, torn.offset),
            (3, last as u64),
            "{name}: {torn:?}"
        );
        // The log accepts new blocks after the damage, and the next recovery finds all of them.
        assert_eq!(put(&mut wal, &[b"c".to_vec()]), 3);
        drop(wal);
        let (found, torn, _) = recover(data.path(), 3).unwrap();
        assert_eq!((found.len(), torn), (3, None), "{name}");
        assert_eq!(found[2], (3, vec![b"c".to_vec()]));
    }
}

/// Opening and closing a log without writing leaves a segment that contains only the empty closing
/// block.
#[test]
fn the_empty_last_block_may_be_gone_with_its_segment() {
    let (data, mut wal) = fresh(small());
    put(&mut wal, &[b"a".to_vec()]);
    wal.close().unwrap();
    let (mut wal, _) = open(data.path(), 2, small());
    wal.close().unwrap();
    for damage in [
        (|path| fs::remove_file(path).unwrap()) as fn(&Path),
        |path| cut(path, SEGMENT_HEADER_LEN as u64),
    ] {
        let data = copy(data.path());
        damage(&last_segment(data.path()));
        let (found, torn, mut wal) = recover(data.path(), 3).unwrap();
        assert_eq!(found.last().unwrap().0, 2, "{found:?}");
        assert_eq!(torn.unwrap().seq, 3);
        assert_eq!(put(&mut wal, &[b"b".to_vec()]), 3);
        drop(wal);
        assert_eq!(recover(data.path(), 4).unwrap().0.len(), 3);
    }
    assert_eq!(named(data.path(), ".seg").len(), 2);
}

#[test]
fn strange_files_and_leftovers_are_harmless() {
    let (data, mut wal) = fresh(small());
    put(&mut wal, &[b"a".to_vec()]);
    drop(wal);
    let dir = shard_dir(data.path(), 0);
    for name in [
        ".DS_Store",
        "notes.txt",
        "1.seg",
        "x.seg",
        "00000009.spare",
        "00000003.zeroing",
        "manifest.tmp",
    ] {
        fs::write(dir.join(name), b"").unwrap();
    }
    fs::create_dir(dir.join("lost+found")).unwrap();
    for spare in named(data.path(), ".spare") {
        if fs::metadata(&spare).unwrap().len() > 0 {
            fs::remove_file(spare).unwrap();
        }
    }
    // Garbage in the unused space after the last block.
    edit(&segment(data.path(), 1), |raw| {
        for (i, byte) in raw[SEGMENT_HEADER_LEN + PAGE..].iter_mut().enumerate() {
            *byte = (i * 31 % 251) as u8;
        }
    });
    let (got, torn, mut wal) = recover(data.path(), 2).unwrap();
    assert_eq!((got.len(), torn), (1, None));
    put(&mut wal, &[b"b".to_vec()]);
    assert!(dir.join("notes.txt").exists() && dir.join("1.seg").exists());
}

#[test]
fn a_missing_segment_or_manifest_is_named() {
    let (data, mut wal) = fresh(small());
    for _ in 0..40 {
        put(&mut wal, &[vec![1; 5000]]);
    }
    drop(wal);
    for name in ["00000001.seg", "00000002.seg", "manifest"] {
        let data = copy(data.path());
        fs::remove_file(shard_dir(data.path(), 0).join(name)).unwrap();
        let Err(WalError::Corrupt { file, .. }) = recover(data.path(), 2) else {
            panic!("{name}")
        };
        assert!(file.ends_with(name));
    }
}

#[test]
fn the_newest_intact_checkpoint_is_found() {
    let (data, mut wal) = fresh(small());
    assert_eq!(
        wal.put_checkpoint(1, 5, Bytes::new()),
        Err(WalError::Absent)
    );
    for i in 1..=4u64 {
        put(&mut wal, &[vec![1]]);
        wal.put_checkpoint(i, i, Bytes::from(vec![i as u8; 10_000]))
            .unwrap();
        assert_eq!(
            wal.put_checkpoint(9, 1, Bytes::new()),
            Err(WalError::Backpressure)
        );
        event(&mut wal, |e| {
            matches!(e, WalEvent::Checkpoint { result: Ok(()), .. })
        });
    }
    wal.close().unwrap();
    let (wal, mut recovery) = open(data.path(), 2, small());
    let found = recovery.checkpoint.take().unwrap();
    assert_eq!((found.upto, &found.data[..]), (4, &[4u8; 10_000][..]));
    assert_eq!(recovery.blocks(found.upto + 1).count(), 1);
    drop(wal);
    let path = shard_dir(data.path(), 0).join("00000004.checkpoint");
    flip(&path, 5000);
    assert_eq!(open(data.path(), 3, small()).1.checkpoint.unwrap().upto, 3);
}

/// A checkpoint covers only synced blocks, so a log that ends before its checkpoint has lost data.
#[test]
fn a_log_that_ends_before_its_checkpoint_is_refused() {
    type Damage = fn(&Path);
    const ONE_BLOCK: &str = "its only block is damaged";
    fn remove_segments(data: &Path) {
        for file in named(data, ".seg") {
            fs::remove_file(file).unwrap();
        }
    }
    let remove_last: Damage = |data| fs::remove_file(last_segment(data)).unwrap();
    let cut_last: Damage = |data| cut(&last_segment(data), SEGMENT_HEADER_LEN as u64);
    let flip_last: Damage = |data| flip(&last_segment(data), SEGMENT_HEADER_LEN + HEADER_LEN + 3);
    let remove_all: Damage = |data| {
        remove_segments(data);
        fs::remove_file(shard_dir(data, 0).join("manifest")).unwrap();
    };
    let cases: [(&str, Damage, &str); 6] = [
        ("last segment gone", remove_last, ".seg"),
        ("it is cut", cut_last, ".seg"),
        ("it is empty", |data| cut(&last_segment(data), 0), ".seg"),
        (ONE_BLOCK, flip_last, ".seg"),
        ("all segments gone", remove_segments, "00000001.seg"),
        ("and the manifest", remove_all, "manifest"),
    ];
    let syncs = [SyncMode::Always, SyncMode::Never, SyncMode::Interval(LIMIT)];
    for (sync, closed) in syncs.into_iter().flat_map(|s| [(s, false), (s, true)]) {
        for (name, damage, file) in cases {
            if closed && name == ONE_BLOCK {
                // In a cleanly closed log this damage is detected only when the block is read, as
                // for any earlier block.
                continue;
            }
            let options = FileWalOptions { sync, ..small() };
            let (data, mut wal) = fresh(options.clone());
            let mut seq = put(&mut wal, &[vec![1; 10]]);
            // Fill until the last segment has exactly one block, which the checkpoint will cover.
            while wal.segments().len() < 3
                || wal.segments().last().is_none_or(|s| s.first_seq != seq)
            {
                seq = put(&mut wal, &[vec![1; 30_000]]);
            }
            checkpoint(&mut wal, seq, b"state").unwrap();
            if closed {
                wal.close().unwrap();
            }
            drop(wal);
            damage(data.path());
            for epoch in [2, 3] {
                // Opening fails the same way each time, because a failed open changes no files.
                let error = FileWal::open(data.path(), 0, epoch, options.clone()).unwrap_err();
                assert!(
                    matches!(&error, WalError::Corrupt { file: at, .. } if at.to_string_lossy().ends_with(file)),
                    "{name}: {error}"
                );
            }
        }
    }
}

#[test]
fn a_message_in_a_recycled_segment_does_not_pass_for_a_block() {
    // Forge the next block, which would be replayed, and a much later block, which would make the
    // log's end look damaged.
    for (seq, synced) in [(2, 1), (1 << 40, (1 << 40) - 1)] {
        let (data, mut wal) = fresh(small());
        put(&mut wal, &[b"real".to_vec()]);
        drop(wal);
        // A producer can know every field of a block header except the nonce.
        let mut forged = BlockBuilder::new(&BufferPool::new(1, 0), PAGE);
        forged.append(&[b"forged"]).unwrap();
        let forged = forged.seal(1, 0, seq, synced);
        edit(&segment(data.path(), 1), |raw| {
            raw[2 * PAGE..3 * PAGE].copy_from_slice(forged.bytes())
        });
        let (got, torn, _) = recover(data.path(), 2).unwrap();
        assert_eq!((got, torn), (vec![(1, vec![b"real".to_vec()])], None));
    }
}

#[test]
fn a_checkpoint_that_lets_segments_go_has_a_copy() {
    let (data, mut wal) = fresh(small());
    for upto in [2, 6] {
        while put(&mut wal, &[vec![1; 40_000]]) < upto {}
        checkpoint(&mut wal, upto, b"state").unwrap();
    }
    drop_below(&mut wal, 5);
    until(&mut wal, |_| !segment(data.path(), 4).exists());
    drop(wal);
    let files = checkpoints::files(&shard_dir(data.path(), 0)).unwrap();
    assert_eq!(files.len(), 2);
    flip(&files[0].1, 34);
    let (_, recovery) = open(data.path(), 2, small());
    assert_eq!(recovery.checkpoint.map(|c| c.upto), Some(6));
}
