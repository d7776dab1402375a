//! Namespace bundles. In Vela, bundles only group topics in the admin API: no topic moves when
//! bundle boundaries change.

use crate::topic_list::{PagedTopicIterator, WITH_SEGMENTS};
use crate::{ControlPlane, Result, error};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use vela_metadata::JsonDocument;

/// Number of bundles of a namespace whose stored policies specify none.
const BUNDLES: u64 = 4;

/// Maximum number of bundles in a namespace.
pub(crate) const BUNDLES_MAX: u64 = 1 << 16;

/// Sets the bundles of a new namespace, using the number in its policies or else the broker's
/// default.
pub(crate) fn set_bundles(stored: &mut JsonDocument, default: i64) -> Result<()> {
    let given = stored.get("bundles");
    let count = match given.and_then(|bundles| bundles.get("numBundles")?.as_i64()) {
        None if given.is_some_and(|bundles| bundles.get("boundaries").is_some()) => return Ok(()),
        None | Some(0) if default <= 0 => BUNDLES,
        None | Some(0) => default.unsigned_abs().min(BUNDLES_MAX),
        Some(count) if count < 0 || count.unsigned_abs() > BUNDLES_MAX => {
            return Err(error::precondition(&format!(
                "Invalid number of bundles. Number of numBundles has to be in the range of (0, 2^32]; the limit is {BUNDLES_MAX}"
            )));
        }
        Some(count) => count.unsigned_abs(),
    };
    match count {
        BUNDLES => stored.remove("bundles"),
        _ => stored.insert(
            "bundles".into(),
            json!({ "boundaries": even(count), "numBundles": count }),
        ),
    };
    Ok(())
}

/// Returns the boundaries of `count` bundles of about equal size.
fn even(count: u64) -> Vec<String> {
    let bound = |index: u64| format!("0x{:08x}", (index * (1 << 32) / count).min(0xffff_ffff));
    (0..=count).map(bound).collect()
}

/// Returns the boundaries of a namespace's bundles.
pub fn boundaries(stored: &JsonDocument) -> Vec<String> {
    let bounds = stored.get("bundles").and_then(|b| b.get("boundaries"));
    let bounds = bounds
        .and_then(Value::as_array)
        .filter(|bounds| bounds.len() > 1);
    match bounds {
        Some(bounds) => bounds
            .iter()
            .filter_map(|bound| bound.as_str().map(str::to_owned))
            .collect(),
        None => even(BUNDLES),
    }
}

/// Returns the name of the bundle that contains `topic`.
pub fn bundle_of(boundaries: &[String], topic: &str) -> String {
    // Pulsar spreads topics over bundles by CRC-32, not by CRC-32C.
    let hash = format!("0x{:08x}", crc32fast::hash(topic.as_bytes()));
    let index = boundaries.partition_point(|bound| *bound <= hash);
    let index = index.clamp(1, boundaries.len().saturating_sub(1).max(1));
    match (boundaries.get(index - 1), boundaries.get(index)) {
        (Some(low), Some(high)) => format!("{low}_{high}"),
        _ => "0x00000000_0xffffffff".to_owned(),
    }
}

/// Lists the topics in one bundle of the namespace `full` (`tenant/namespace`).
pub async fn topics_of_bundle(
    control: &ControlPlane,
    full: &str,
    bundle: &str,
) -> Result<PagedTopicIterator> {
    let stored = control.store.namespace(full).await?;
    let stored = stored.ok_or_else(|| error::not_found("Namespace does not exist"))?;
    let bounds = boundaries(&stored);
    let Some((low, high)) = bundle.split_once('_') else {
        return Err(error::internal("Invalid bundle range"));
    };
    let Some(at) = bounds.iter().position(|bound| bound == low) else {
        return Err(error::precondition(&format!(
            "Invalid lower boundary for bundle {full}/{bundle}."
        )));
    };
    match bounds.get(at + 1) {
        Some(upper) if upper == high => {}
        upper => {
            return Err(error::precondition(&format!(
                "Invalid upper boundary for bundle {full}/{bundle}. Expected upper boundary of {full}/{low}_{}",
                upper.map_or("0xffffffff", String::as_str)
            )));
        }
    }
    Ok(PagedTopicIterator::new(control, full, &WITH_SEGMENTS).in_bundle(bounds, bundle))
}

/// Selects the hash values at which a bundle is split.
pub enum BundleSplitAlgorithm {
    /// Split in the middle of the bundle's hash range.
    Middle,
    /// Split so that each new bundle gets half of the topics.
    MedianTopic,
    /// Split at the given hash values.
    Positions(Vec<i64>),
}

impl BundleSplitAlgorithm {
    /// Returns the split points for the bundle from `low` to `high`, which contains `topics`.
    async fn positions(
        self,
        low: i64,
        high: i64,
        mut topics: PagedTopicIterator,
    ) -> Result<Vec<i64>> {
        let middle = vec![i64::midpoint(low, high)];
        Ok(match self {
            Self::Middle => middle,
            Self::Positions(positions) => positions,
            Self::MedianTopic => {
                let mut hashes = Vec::new();
                while let Some(names) = topics.next().await? {
                    hashes.extend(names.iter().map(|name| crc32fast::hash(name.as_bytes())));
                }
                hashes.sort_unstable();
                match hashes.get((hashes.len() / 2).saturating_sub(1)..) {
                    Some(&[below, above, ..]) => {
                        vec![i64::midpoint(below.into(), i64::from(above) + 1)]
                    }
                    _ => middle,
                }
            }
        })
    }
}

/// Splits a bundle of `tenant/namespace`.
pub async fn split(
    control: &ControlPlane,
    full: &str,
    bundle: &str,
    algorithm: BundleSplitAlgorithm,
    unload: bool,
) -> Result<()> {
    let changing = control.lock().await?;

    let topics = || topics_of_bundle(control, full, bundle);
    let (divided, unloaded) = (topics().await?, topics().await?);
    let number = |bound: &str| i64::from_str_radix(bound.strip_prefix("0x")?, 16).ok();
    let range = bundle
        .split_once('_')
        .and_then(|(low, high)| number(low).zip(number(high)));
    let (low, high) = range.ok_or_else(|| {
        error::precondition("The bundle's boundaries are not hexadecimal numbers")
    })?;
    let mut bounds: BTreeSet<String> = boundaries(&control.store.policies_of(full).await?)
        .into_iter()
        .collect();
    for position in algorithm.positions(low, high, divided).await? {
        if position <= low || position >= high {
            return Err(error::precondition(&format!(
                "The boundary {position} is not inside the bundle {bundle}"
            )));
        }
        bounds.insert(format!("0x{position:08x}"));
    }
    let count = bounds.len().saturating_sub(1);
    if count as u64 > BUNDLES_MAX {
        return Err(error::precondition(&format!(
            "A namespace may have {BUNDLES_MAX} bundles at most"
        )));
    }
    let bundles = json!({ "boundaries": Vec::from_iter(bounds), "numBundles": count });
    let stored = control.store.change_policies(full, |policies| {
        policies.insert("bundles".into(), bundles.clone());
    });
    let store = async {
        stored.await?;
        drop(changing);
        Ok(())
    };
    match unload {
        true => crate::topics::unload_after(control, unloaded, store).await,
        false => store.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_are_those_of_pulsar() {
        let bounds = even(4);
        assert_eq!(
            bounds,
            [
                "0x00000000",
                "0x40000000",
                "0x80000000",
                "0xc0000000",
                "0xffffffff"
            ]
        );
        // The expected bundle is the one that Apache Pulsar 5.0.1 returned.
        let bundle = bundle_of(&bounds, "persistent://op/ns1/t1");
        assert_eq!(bundle, "0x80000000_0xc0000000");
        assert_eq!(bundle_of(&even(1), "x"), "0x00000000_0xffffffff");
    }
}
