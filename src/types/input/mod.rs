//! Parsers for values as people type them, shared by the CLI, `cairn.toml`, the API and the
//! dashboard. Each accepts whatever Cairn prints, and its error names the input and the cause.

pub(crate) mod address;
pub(crate) mod cid;
pub(crate) mod duration;
pub(crate) mod encoding;
pub(crate) mod number;
pub(crate) mod path;
pub(crate) mod size;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod timetable;
pub(crate) mod word;
pub(crate) mod zoneless;
