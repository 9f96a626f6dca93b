//! Parsers for values as people type them, shared by the CLI, `cairn.toml`, the API and the
//! dashboard. Each accepts whatever Cairn prints, and its error names the input and the cause.

pub(crate) mod duration;
pub(crate) mod time;
