//! Reports what restoring a path over its current version would change, without changing anything.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::NewerNames;
use cairnfs_archive::copy::saved::SavedTree;
use cairnfs_base::types::Name;
use cairnfs_base::types::error::{Result, busy};
use cairnfs_metadata::TreeView;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::past::{
    AffectedPaths, Effect, PreviewRestore, RestorePreview,
};

use super::Destination;
use super::earlier::Earlier;
use super::effect::{effect_if_readable, effect_of};
use super::plan::{Change, Plan, Planned, each_below};
use crate::operation::{Context, Operation, Registered, register};
use crate::timeline::open::Timeline;
use crate::timeline::select::version_to_restore;
use crate::timeline::state::path_of;

pub(crate) const OPERATIONS: &[Registered] = &[register::<PreviewRestore>()];

/// Number of paths that are named for each effect.
const MAX_LISTED_PATHS: usize = 10;
/// The comparison stops after this time, so that a huge tree still gets its confirmation page.
const TIME_LIMIT: Duration = Duration::from_secs(25);

/// The effects of a plan so far.
struct Tally<'t> {
    plan: &'t Plan<'t>,
    current: &'t TreeView<'t>,
    deadline: Instant,
    effects: BTreeMap<Effect, AffectedPaths>,
}

impl Tally<'_> {
    /// Counts `node`, and lists its path if it is among the first. Fails once the time is up.
    fn count(&mut self, effect: Option<Effect>, node: &Node, names: &[Name]) -> Result<()> {
        if Instant::now() > self.deadline {
            return Err(busy("the comparison takes too long"));
        }
        let Some(effect) = effect else { return Ok(()) };

        let affected = self.effects.entry(effect).or_default();
        affected.directories += u64::from(node.is_directory());
        affected.files += u64::from(!node.is_directory());
        affected.bytes += node.size();
        if affected.first.len() < MAX_LISTED_PATHS {
            let slash = if node.is_directory() { "/" } else { "" };
            affected.first.push(format!("{}{slash}", path_of(names).trim_end_matches('/')));
        }
        Ok(())
    }

    fn count_restored(&mut self, old: &Node, new: Option<&Node>, names: &[Name]) -> Result<()> {
        let effect = if self.plan.has_own_data {
            effect_if_readable(old, new)
        } else {
            effect_of(self.plan.volume, old, new)?
        };
        self.count(effect, old, names)
    }

    /// Counts `top` of the current tree as newer, unless `skips_top`, and everything below it.
    fn count_newer(&mut self, top: &Node, names: &[Name], skips_top: bool) -> Result<()> {
        let current: &dyn SavedTree = self.current;
        each_below(current, top, &mut |below, node| {
            let effect = (!skips_top || !below.is_empty()).then_some(Effect::Newer);
            self.count(effect, node, &[names, below].concat())
        })
    }

    fn add(&mut self, Planned { change, names, .. }: &Planned) -> Result<()> {
        match change {
            Change::Enter { old: Some(old), new } | Change::Same { old, new } => {
                self.count_restored(old, Some(new), names)
            }
            Change::Write { old, new } => {
                each_below(self.plan.source.tree, old, &mut |below, node| {
                    let new = new.as_ref().filter(|_| below.is_empty());
                    self.count_restored(node, new, &[names, below].concat())
                })
            }
            Change::Blocked { old, new } => {
                self.count_restored(old, Some(new), names)?;
                self.count_newer(new, names, true)
            }
            Change::Newer(new) => self.count_newer(new, names, false),
            Change::Stale(new) => self.count(Some(Effect::Replaced), new, names),
            _ => Ok(()),
        }
    }
}

impl Operation for PreviewRestore {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<RestorePreview> {
        let deadline = Instant::now() + TIME_LIMIT;
        let (names, _) = split_path(&self.path)?;
        Timeline::with(volume, client, &self.keys, |timeline| {
            let version = version_to_restore(timeline, &names, self.at.as_deref())?;
            let earlier = Earlier::of(timeline, &version)?;
            let destination =
                Destination { newer: NewerNames::Keep, ..Destination::new_path(&names) };
            let plan = destination.plan(volume, &earlier)?;
            let current = plan.current_tree()?;

            let mut tally =
                Tally { plan: &plan, current: &current, deadline, effects: BTreeMap::new() };
            let walked = plan.walk(&current, &mut |planned| tally.add(&planned));
            let is_partial = walked.is_err() && Instant::now() > deadline;
            if !is_partial {
                walked?;
            }

            let from = version.state.moment();
            Ok(RestorePreview { from, effects: tally.effects, is_partial })
        })
    }
}
