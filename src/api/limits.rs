//! Default and maximum sizes of responses.

/// Default number of points in a history series.
pub const HISTORY_POINTS: u16 = 300;

/// Default row limit of a SQL query.
pub const SQL_ROWS: u32 = 1000;

/// Maximum row limit of a SQL query.
pub const MAX_SQL_ROWS: u32 = 10_000;
