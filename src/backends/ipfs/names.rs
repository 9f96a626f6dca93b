//! Stores a backend's names as IPFS pins.
//!
//! A pin cannot be changed, so each value of a name has a pin of its own with a version number, and
//! the highest number is current. The pinned CID, its holder, encodes the number and the target.
//! See the module `holder` for that encoding.

use std::collections::BTreeMap;

use cairnfs_base::types::Cid;

use super::holder::NamePin;
use super::listing::NameStore;
use crate::check;
use crate::error::Result;

/// Returns the names that start with `prefix`, sorted, with their CIDs.
pub(crate) async fn all(store: &dyn NameStore, prefix: &str) -> Result<Vec<(String, Cid)>> {
    let mut newest: BTreeMap<String, NamePin> = BTreeMap::new();
    for pin in store.name_pins(prefix).await? {
        let is_newer = newest.get(&pin.name).is_none_or(|other| sort_key(other) < sort_key(&pin));
        if is_newer {
            newest.insert(pin.name.clone(), pin);
        }
    }

    Ok(newest.into_iter().map(|(name, pin)| (name, pin.target)).collect())
}

/// Points `name` at `target`. The new pin is added before the old ones are removed; if a crash
/// leaves both, the higher version number wins.
pub(crate) async fn point(store: &dyn NameStore, name: &str, target: &Cid) -> Result<()> {
    check::name(name)?;
    let mut outdated = pins_of(store, name).await?;
    outdated.sort_by_key(sort_key);
    let newest = outdated.pop();
    let number = match &newest {
        Some(newest) if newest.target == *target => newest.number,
        Some(newest) => newest.number.saturating_add(1),
        None => 1,
    };

    let holder = store.holders().of_name(name, number, target)?;
    // If the name already has this target, its pin exists. It is confirmed, and must stay.
    let is_listed = newest.as_ref().is_some_and(|newest| newest.holder == holder);
    store.pin_name(&store.holders().pin_name(name), &holder, is_listed).await?;

    if !is_listed {
        outdated.extend(newest);
    }
    for old in &outdated {
        store.unpin(&old.holder).await?;
    }
    Ok(())
}

/// Removes a name.
pub(crate) async fn forget(store: &dyn NameStore, name: &str) -> Result<()> {
    check::name(name)?;
    for pin in pins_of(store, name).await? {
        store.unpin(&pin.holder).await?;
    }
    Ok(())
}

/// Returns the pins of exactly `name`, without those of longer names that start with it.
async fn pins_of(store: &dyn NameStore, name: &str) -> Result<Vec<NamePin>> {
    let mut pins = store.name_pins(name).await?;
    pins.retain(|pin| pin.name == name);
    Ok(pins)
}

/// Sort key for the pins of one name. The greatest is current.
fn sort_key(pin: &NamePin) -> (u64, Vec<u8>) {
    (pin.number, pin.target.to_bytes())
}
