//! Parsers for values as people type them, shared by the CLI, `cairn.toml`, the API and the
//! dashboard. Each accepts whatever Cairn prints, and its error names the input and the cause.

pub mod address;
pub mod cid;
pub mod duration;
pub mod encoding;
pub mod number;
pub mod path;
pub mod size;
#[cfg(test)]
mod tests;
pub mod time;
pub mod timetable;
pub mod word;
pub mod zoneless;
