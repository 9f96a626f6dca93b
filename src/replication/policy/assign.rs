//! Assigns policies to contents as the files that reference them change.
//!
//! Identical files share one content, so a content can have several policies. Its record stores
//! them as numbers, which the [`PolicyBook`] resolves and merges.

use std::collections::HashMap;
use std::sync::Arc;

use cairnfs_base::types::Cid;
use cairnfs_metadata::merge_policies;

use super::book::PolicyBook;
use crate::error::ReplicationError;
use crate::replicator::Replicator;

/// The policies to assign to one content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// Policy numbers; empty means the volume's default policy.
    pub numbers: Vec<u32>,
    /// Whether `numbers` is the complete set. If not, a content shared by several files also keeps
    /// its current policies, because the other files' requirements are unknown.
    pub whole: bool,
}

impl Replicator {
    /// Returns the volume's policies, indexed by name and number.
    pub fn policies(&self) -> &Arc<PolicyBook> {
        &self.shared.policies
    }

    /// Applies the recorded successions of backends to all policies.
    pub fn load_successions(&self) -> Result<(), ReplicationError> {
        self.shared.policies.set_successions(self.shared.namespace.facts.successions()?);
        Ok(())
    }

    /// Returns the number of a policy expression, which is the list of the policy settings on a
    /// path from the root down. A new number is persisted before it is used.
    ///
    /// # Errors
    /// Fails with `TooManyPolicies` if the volume cannot store another expression, or if the
    /// metadata cannot be written.
    pub fn policy_number(&self, expression: &str) -> Result<u32, ReplicationError> {
        self.shared.policies.number_of(expression, |number, text| {
            Ok(self.shared.namespace.keep_policy(number, text)?)
        })
    }

    /// Assigns policies to contents, updates their pin states and queues missing replicas, all in
    /// one transaction. Returns the contents that several files share.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn assign(&self, batch: &HashMap<Cid, Assignment>) -> Result<Vec<Cid>, ReplicationError> {
        let shared = &self.shared;
        let roots = batch.keys().copied().collect::<Vec<Cid>>();
        let locations = shared.registry.locations();
        let moment = shared.machine.moment(&locations);
        let mut multiply_referenced = Vec::new();
        shared.namespace.update_contents(&roots, &mut |root, record, row| {
            let Some(Assignment { numbers, whole }) = batch.get(root) else { return };
            if record.refs > 1 {
                multiply_referenced.push(*root);
            }

            if *whole || record.refs <= 1 {
                record.policies.clone_from(numbers);
            } else {
                merge_policies(&mut record.policies, numbers);
            }
            shared.policies.keep_strictest(&mut record.policies);
            // Bring the replica limits, the pin state and the queue row in line with the policies.
            shared.machine.reconcile(root, record, row, &moment);
        })?;

        shared.submit(&roots);
        shared.waiters.notify(&roots);
        Ok(multiply_referenced)
    }
}
