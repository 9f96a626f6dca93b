//! Formats pins, paths and timestamps for responses.

use serde_json::{Value, json};

use crate::protocol::failure::{Failure, failed};
use crate::replication::ShownPin;
use crate::types::{Cid, printable_path};
use crate::volume::Volume;

/// Fills in the path of one file for each pin that was not requested by path.
pub(super) fn with_paths(volume: &Volume, mut answer: Value) -> Result<Value, Failure> {
    let pins = answer["pins"].as_array_mut().into_iter().flatten();
    let root = |pin: &Value| pin["cid"].as_str()?.parse::<Cid>().ok();
    let unnamed: Vec<&mut Value> = pins.filter(|pin| pin["path"].is_null()).collect();
    let paths = volume.paths.paths(unnamed.iter().filter_map(|pin| root(pin))).map_err(failed)?;
    for pin in unnamed {
        pin["path"] = json!(root(pin).and_then(|root| paths.get(&root)));
    }
    Ok(answer)
}

pub(crate) fn display_path(path: &[u8]) -> String {
    let text = printable_path(path);
    if text.starts_with('/') { text } else { format!("/{text}") }
}

pub(crate) fn pin_json(path: Option<&[u8]>, pin: &ShownPin) -> Result<Value, Failure> {
    let mut value = serde_json::to_value(pin).map_err(failed)?;
    format_timestamps(&mut value, &["created"]);
    value["path"] = path.map_or(Value::Null, |path| display_path(path).into());
    for copy in value["copies"].as_array_mut().into_iter().flatten() {
        format_timestamps(copy, &["at"]);
    }
    format_timestamps(&mut value["queue"], &["since", "next_try"]);
    Ok(value)
}

/// Rewrites the timestamps in `fields` as RFC 3339 strings.
pub(crate) fn format_timestamps(value: &mut Value, fields: &[&str]) {
    for field in fields {
        let Some(seconds) = value[*field]["seconds"].as_i64() else { continue };
        let at = crate::types::Timestamp { seconds, nanoseconds: 0 };
        value[*field] = humantime::format_rfc3339_seconds(at.to_system()).to_string().into();
    }
}
