//! Long scenarios on the guide's three machines.

mod jobs;
mod upgrade;
