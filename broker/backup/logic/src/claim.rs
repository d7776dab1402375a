//! Who may write to a bucket.
//!
//! A process becomes the writer by creating the object of the next generation. It names everything that it writes
//! after that generation, so two writers never write the same name. Only deleting needs the fence, see `sweep.rs`.

use futures_util::{StreamExt, stream};
use vela_base::format::Format;

use crate::fence::{Fence, VERIFIED_MAX};
use crate::format::{Binding, CLUSTER, Catalog, Run, Writer};
use crate::object_set::name_some;
use crate::records::{Records, writer_name};
use crate::{Bucket, Client, Error};

/// A writer counts as stopped when it has made no restore point for so many of its intervals.
const SILENT_INTERVALS: u64 = 3;
/// Milliseconds between two looks at a writer that may still run.
const WATCH_MS: u64 = 1000;
/// Tokens that a directory remembers of attempts with an unknown outcome.
pub(crate) const TOKENS_MAX: usize = 64;
/// The end of an error: how a directory gets a prefix of its own.
pub(crate) const RELOCATE: &str =
    "`vela relocate --data-dir DIR --storage-url NEW` moves the data directory to a new prefix";
/// The same after the loss of a whole prefix.
pub(crate) const IF_GONE: &str = "If the backup is permanently lost, give the broker a new prefix. Offloaded files \
    must be given up first, with `vela repair --data-dir DIR --bucket-is-lost`";

/// A process that wants to write.
#[derive(Clone, Debug)]
pub struct Applicant {
    /// The bucket and the prefix.
    pub url: String,
    /// What the process says of itself. The format and the time are filled in.
    pub writer: Writer,
}

/// What a broker's claim needs of its data directory.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Directory {
    /// What may be written to it.
    fn format(&self) -> Format;

    /// What it remembers of a bucket.
    fn binding(&self) -> Binding;

    /// Replaces that, durably.
    async fn bind(&self, binding: Binding) -> Result<(), Error>;

    /// Whether it has files that are only in a bucket.
    fn has_offloaded(&self) -> bool;

    /// The objects of those files.
    fn offloaded(&self) -> Vec<Run> {
        Vec::new()
    }

    /// Whether the log of a shard has ended in this epoch before it reached this block.
    fn lacks(&self, shard: u32, epoch: u64, block: u64) -> bool;
}

/// Makes a broker the writer. Returns its fence, and the files that are uploaded already.
///
/// # Errors
/// `Refused` if the bucket belongs to another directory, or to another copy of this one. After any other error the call
/// may be repeated with the same applicant.
pub async fn claim(
    client: &Client<impl Bucket>,
    directory: &impl Directory,
    applicant: &Applicant,
) -> Result<(Fence, Catalog), Error> {
    let (url, token) = (&applicant.url, applicant.writer.token);
    let (generation, format) = loop {
        let mut binding = directory.binding();
        let last = match client.last_writer().await {
            Err(Error::Absent(_) | Error::Damaged(_)) => {
                Some(own_damaged(client, &binding, applicant).await?)
            }
            last => last?,
        };
        let earlier = last.as_ref().map(|(_, it)| it.format()).unwrap_or_default();
        let next = match last {
            Some((generation, last)) if last.token == token => break (generation, earlier),
            Some((generation, last))
                if binding.tokens.contains(&last.token)
                    || (binding.earlier.contains(&last.token) && !directory.has_offloaded()) =>
            {
                if last.place != applicant.writer.place {
                    await_silence(client, generation, &last).await?;
                }
                check_not_older(client, directory, generation).await?;
                check_whole_copy(client, directory, url).await?;
                generation + 1
            }
            Some((_, last)) => {
                return Err(Error::Refused(format!(
                    "{url} belongs to another broker ({}). Give each broker a prefix of its own, or use `vela restore` \
                     to take the other's place. {RELOCATE}",
                    last.description
                )));
            }
            None => check_vacant(client, directory, url).await.map(|()| 1)?,
        };
        // Before the object exists, so that the next start knows it as its own.
        if !binding.tokens.contains(&token) {
            if binding.tokens.len() >= TOKENS_MAX {
                binding.tokens.remove(1);
            }
            binding.tokens.push(token);
            directory.bind(binding).await?;
        }
        let format = directory.format().max(earlier);
        if let Some(format) = create(client, next, &applicant.writer, format).await? {
            break (next, format);
        }
    };
    directory
        .bind(confirmed(directory.binding(), url, token))
        .await?;
    // Read after the claim, when no earlier writer deletes what the point needs any more.
    let uploaded = match client.points().await?.last() {
        Some(newest) => client.catalog(*newest).await.map(|(_, catalog)| catalog),
        None => Ok(Catalog::default()),
    };
    let fence = Fence {
        generation,
        token,
        format,
    };
    Ok((fence, or_nothing(uploaded)?))
}

/// Whether a directory may begin a backup at a prefix without writers.
async fn check_vacant(
    client: &Client<impl Bucket>,
    directory: &impl Directory,
    url: &str,
) -> Result<(), Error> {
    let own = directory.binding().url;
    // It may be a file system that is not mounted.
    if own == url {
        return Err(Error::Local(format!(
            "{url} is empty, but had this directory's backup. {IF_GONE}"
        )));
    }
    if directory.has_offloaded() {
        let own = if own.is_empty() {
            "another prefix"
        } else {
            &own
        };
        return Err(Error::Refused(format!(
            "{url} is empty, but the data directory has files that were offloaded to {own}. Correct the URL, or copy them \
             with `vela relocate --data-dir DIR --storage-url {url}`"
        )));
    }
    check_no_cluster(client, url).await
}

/// Refuses a copy of the directory's prefix that lacks offloaded files: after the claim there is no way back to them.
async fn check_whole_copy(
    client: &Client<impl Bucket>,
    directory: &impl Directory,
    url: &str,
) -> Result<(), Error> {
    let own = directory.binding().url;
    if own == url || !directory.has_offloaded() {
        return Ok(());
    }
    match name_some(client.missing(directory.offloaded().into_iter()).await?) {
        Some(names) => Err(Error::Refused(format!(
            "{url} is an incomplete copy of {own}: it lacks {names}, which offloaded files need. \
             `vela relocate --data-dir DIR --storage-url {url}` completes it"
        ))),
        None => Ok(()),
    }
}

/// A broker that was meant to join a cluster would else confirm messages which that cluster never has.
pub(crate) async fn check_no_cluster(client: &Client<impl Bucket>, url: &str) -> Result<(), Error> {
    match client.retry(async || client.get(CLUSTER, None).await).await {
        Err(Error::Absent(_)) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(Error::Refused(format!(
            "{url} belongs to a cluster. To join it, set metadataStoreUrl; for a backup, use another \
             prefix"
        ))),
    }
}

/// The number of the last writer, whose object is damaged or lost.
///
/// # Errors
/// Those of the requests; `Local` if it does not follow another, so that a claim after it would fence nobody.
pub(crate) async fn damaged_generation(client: &Client<impl Bucket>) -> Result<u64, Error> {
    let generation = client.last_generation().await?.unwrap_or(0);
    let name = writer_name(generation);
    match client.writer(generation).await {
        Err(Error::Damaged(_)) => {}
        Err(error) => return Err(error),
        // Only its points name it.
        Ok(None) => return Ok(generation),
        Ok(_) => {
            return Err(Error::Failed(format!(
                "repeated reads of {name} returned different results"
            )));
        }
    }
    match client.writer(generation.saturating_sub(1)).await {
        Ok(None) if generation != 1 => Err(Error::Local(format!(
            "object {name} of the bucket is damaged, and follows no other. Delete it if no broker has written it"
        ))),
        Ok(_) | Err(Error::Damaged(_)) => Ok(generation),
        Err(error) => Err(error),
    }
}

/// Stands in for the last writer, whose object is damaged or lost, if that was this directory. Writers are never deleted, so the
/// directory's last claim is in that object if it is in no other.
async fn own_damaged(
    client: &Client<impl Bucket>,
    binding: &Binding,
    applicant: &Applicant,
) -> Result<(u64, Writer), Error> {
    check_no_cluster(client, &applicant.url).await?;
    let generation = damaged_generation(client).await?;
    let unknown = || {
        Error::Local(format!(
            "object {} of the bucket is damaged or lost, and may be another broker's. `vela restore --force` takes the prefix \
             over, and {RELOCATE}",
            writer_name(generation)
        ))
    };
    let token = (binding.tokens.first()).filter(|_| binding.url == applicant.url);
    let token = *token.ok_or_else(unknown)?;
    // With no earlier writer to show it, a whole point tells the bucket from a mount point that has taken a last upload.
    if generation == 1
        && let Some(newest) = client.points().await?.last()
    {
        client.catalog(*newest).await?;
    }
    let earlier = stream::iter((1..generation).rev()).map(|it| client.writer(it));
    let mut earlier = earlier.buffered(VERIFIED_MAX);
    while let Some(writer) = earlier.next().await {
        match writer {
            Ok(Some(writer)) if writer.token != token => {}
            Ok(_) | Err(Error::Damaged(_)) => return Err(unknown()),
            Err(error) => return Err(error),
        }
    }
    let writer = Writer {
        token,
        // It may be a copy of this directory, and still run.
        place: String::new(),
        description: "a copy of this data directory".into(),
        ..applicant.writer.clone()
    };
    Ok((generation, writer))
}

/// The binding after a claim. The prefix before this one is remembered, since the new one may be a mistake.
pub(crate) fn confirmed(mut binding: Binding, url: &str, token: u64) -> Binding {
    let tokens = std::mem::replace(&mut binding.tokens, vec![token]);
    if std::mem::replace(&mut binding.url, url.to_owned()) != url {
        (binding.earlier).extend(tokens.into_iter().filter(|it| *it != token));
        (binding.earlier).drain(..binding.earlier.len().saturating_sub(TOKENS_MAX));
    }
    binding
}

/// A restore point that cannot be read must not keep the next from being made.
fn or_nothing(catalog: Result<Catalog, Error>) -> Result<Catalog, Error> {
    match catalog {
        Err(Error::Absent(_) | Error::Damaged(_)) => Ok(Catalog::default()),
        other => other,
    }
}

/// Creates the object of a generation, and returns its format. `None` if another process has it.
pub(crate) async fn create(
    client: &Client<impl Bucket>,
    generation: u64,
    writer: &Writer,
    format: Format,
) -> Result<Option<Format>, Error> {
    let writer = Writer {
        format: format.in_backup(),
        started_ms: client.0.wall_ms(),
        ..writer.clone()
    };
    let name = writer_name(generation);
    match client.put_sealed(&name, &writer, true).await {
        // An earlier attempt may have succeeded without an answer, even before `vela upgrade`.
        Err(Error::Exists(_)) => match client.writer(generation).await? {
            Some(found) => Ok((found.token == writer.token).then(|| found.format())),
            None => Err(Error::Failed(format!("{name} is being created"))),
        },
        other => other.map(|()| Some(format)),
    }
}

/// Returns when a writer has stopped or has been silent for long enough. This protects a running broker from a mistake
/// of its operator; the data is safe without it.
pub(crate) async fn await_silence(
    client: &Client<impl Bucket>,
    generation: u64,
    writer: &Writer,
) -> Result<(), Error> {
    let newest = async || {
        let points = client.points().await?;
        Ok::<_, Error>(points.into_iter().rfind(|it| it.generation == generation))
    };
    let first = newest().await?;
    match first {
        Some(id) if client.point(id).await.is_ok_and(|it| it.is_last) => return Ok(()),
        _ => {}
    }
    let heard_ms = first.map_or(writer.started_ms, |id| id.wall_ms);
    let silent_ms = client.0.wall_ms().saturating_sub(heard_ms);
    let wait_ms = (SILENT_INTERVALS * writer.interval_ms).saturating_sub(silent_ms);
    let until = client.0.now_ms() + wait_ms;
    while let Some(left @ 1..) = until.checked_sub(client.0.now_ms()) {
        client.0.sleep(left.min(WATCH_MS)).await;
        match newest().await? {
            same if same == first => {}
            Some(id) if client.point(id).await?.is_last => break,
            _ => {
                return Err(Error::Refused(format!(
                    "another broker ({}) is running and writes to this prefix. Stop it first, or use `vela restore --copy`, which does not disturb it",
                    writer.description
                )));
            }
        }
    }
    Ok(())
}

/// Refuses a directory that is an older copy of the one that has made the last restore point.
async fn check_not_older(
    client: &Client<impl Bucket>,
    directory: &impl Directory,
    generation: u64,
) -> Result<(), Error> {
    let points = client.points().await?;
    let Some(newest) = points.last().filter(|it| it.generation == generation) else {
        return Ok(());
    };
    let catalog = or_nothing(client.catalog(*newest).await.map(|(_, it)| it))?;
    let mut shards = (0..).zip(&catalog.shards);
    match shards.find(|(number, it)| directory.lacks(*number, it.epoch, it.last_block)) {
        Some((number, _)) => Err(Error::Refused(format!(
            "the backup has messages of shard {number} that the data directory lacks. \
             Use `vela restore` to get them. To continue without them, {RELOCATE}"
        ))),
        None => Ok(()),
    }
}
