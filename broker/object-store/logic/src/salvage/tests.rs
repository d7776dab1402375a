use std::cell::Cell;
use std::collections::BTreeMap;

use futures_util::FutureExt;

use super::*;
use crate::Clock;

const LEN: u64 = 3 * FRAME_BYTES + 100;
const FRAME: usize = FRAME_BYTES as usize;

/// A mock object store that responds like S3.
#[derive(Default)]
struct Store {
    objects: BTreeMap<String, Vec<u8>>,
    is_away: bool,
    /// Whether each response has a different corrupted byte.
    garbles: bool,
    gets: Cell<usize>,
}

impl Clock for Store {
    fn now_ms(&self) -> u64 {
        0
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    async fn sleep(&self, _: u64) {}
}

impl Bucket for Store {
    async fn put(&self, _: &str, _: Bytes, _: bool) -> Result<(), ObjectStoreError> {
        unreachable!()
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        self.gets.update(|gets| gets + 1);
        let stored = self.objects.get(name).filter(|_| !self.is_away);
        let stored = stored.ok_or(ObjectStoreError::Absent(name.into()))?;
        let mut answer = match range.map(|it| it.start as usize..stored.len().min(it.end as usize))
        {
            None if stored.len() > FRAME => return Err(ObjectStoreError::Damaged(name.into())),
            None => stored.clone(),
            Some(range) if range.is_empty() => return Err(ObjectStoreError::Failed("416".into())),
            Some(range) => stored[range].to_vec(),
        };
        if self.garbles {
            answer[self.gets.get()] ^= 1;
        }
        Ok(answer.into())
    }

    async fn list(&self, _: &str, found: &mut dyn FnMut(&str)) -> Result<(), ObjectStoreError> {
        if self.is_away {
            return Err(ObjectStoreError::Failed("404".into()));
        }
        self.objects.keys().for_each(|name| found(name));
        Ok(())
    }

    async fn delete(&self, _: &[String]) -> Result<(), ObjectStoreError> {
        unreachable!()
    }
}

/// Stores a sample file as the objects `a`, `b` and `c`, and returns the client, those parts and
/// the file's content.
fn sample() -> (BucketClient<Store>, [FilePartObject; 3], Vec<u8>) {
    let content: Vec<_> = (0..3 * LEN).map(|n| (n % 251) as u8 + 1).collect();
    let parts = ["a", "b", "c"].map(|name| FilePartObject {
        name: name.into(),
        len: LEN,
    });
    let mut store = Store::default();
    for (FilePartObject { name, .. }, content) in parts.iter().zip(content.chunks(LEN as usize)) {
        store
            .objects
            .insert(name.clone(), object::encode(name, content).into());
    }
    (BucketClient(store), parts, content)
}

fn now<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().unwrap()
}

/// Reads the file in steps, and then verifies it.
fn read_all(
    client: &BucketClient<Store>,
    parts: &[FilePartObject],
    cache_bytes: usize,
) -> Result<(Vec<u8>, Vec<ObjectStoreError>), ObjectStoreError> {
    let (reader, mut content, mut losses) = (
        DamageTolerantObjectReader::new(cache_bytes),
        Vec::new(),
        Vec::new(),
    );
    for at in (0..4 * LEN).step_by(50_000) {
        let (bytes, loss) = now(reader.read(client, parts, &[], at..at + 50_000))?;
        content.extend_from_slice(&bytes);
        losses.extend(loss);
    }
    losses.dedup();
    assert_eq!(now(reader.verify(client, parts))?, losses);
    Ok((content, losses))
}

#[test]
fn a_reader_in_order_needs_fewer_requests_than_frames() {
    let (client, parts, content) = sample();
    assert_eq!(read_all(&client, &parts, 1 << 22), Ok((content, vec![])));
    assert!(client.0.gets.get() <= 6, "{}", client.0.gets.get());
    assert_eq!(now(content_len(&client, "a", 1 << 22)), Ok(Some(LEN)));
    assert_eq!(now(content_len(&client, "d", 1 << 22)), Ok(None));
}

#[test]
fn a_lost_or_cut_object_is_named_and_costs_only_its_lost_bytes() {
    for (left, cache_bytes) in [None, Some(0), Some(9), Some(FRAME + 9)]
        .into_iter()
        .flat_map(|it| [(it, 0), (it, 1 << 22)])
    {
        let (mut client, parts, mut content) = sample();
        let stored = client.0.objects.remove("b").unwrap();
        let cut = |left| ("b".to_owned(), stored[..left + left / FRAME * 4].to_vec());
        client.0.objects.extend(left.map(cut));
        content[LEN as usize + left.unwrap_or(0)..2 * LEN as usize].fill(0);
        let loss = left.map_or(ObjectStoreError::Absent("b".into()), |_| {
            ObjectStoreError::Damaged("b".into())
        });
        assert!(
            read_all(&client, &parts, cache_bytes) == Ok((content, vec![loss])),
            "{left:?}"
        );
    }
}

#[test]
fn a_wrong_checksum_is_found_without_a_read_and_costs_no_byte() {
    let (mut client, parts, content) = sample();
    client.0.objects.get_mut("c").unwrap()[FRAME] ^= 1;
    let losses = now(DamageTolerantObjectReader::new(0).verify(&client, &parts)).unwrap();
    assert_eq!(losses, [ObjectStoreError::Damaged("c".into())]);
    assert!(read_all(&client, &parts, 0) == Ok((content, losses)));
}

#[test]
fn a_store_that_is_away_or_garbles_its_answers_has_lost_nothing() {
    for is_away in [false, true] {
        let (mut client, parts, _) = sample();
        (client.0.is_away, client.0.garbles) = (is_away, !is_away);
        assert!(matches!(
            read_all(&client, &parts, 0),
            Err(ObjectStoreError::Failed(_))
        ));
    }
}
