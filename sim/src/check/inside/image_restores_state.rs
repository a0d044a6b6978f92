//! The image of a state machine decodes to an equal state, including the indexes and counts that it does not store.
//!
//! Comparing hashes of images cannot show this: all replicas omit the same field, and maintain a count the same way.

use std::fmt::Debug;

use kauri_core::{
    command::StateMachine,
    coordinator::{group::state::GroupsState, transaction::TransactionsState},
    ids::GroupId,
    status::MachineState,
};

use crate::{failure::Failure, world::node::node_id};

pub fn check(node: usize, states: &[(GroupId, MachineState<'_>)]) -> Result<(), Failure> {
    for (group, state) in states {
        let difference = match *state {
            MachineState::Metadata(state) => difference(state),
            MachineState::Partition(state) => difference(state),
            MachineState::Coordinator(state) => {
                let of_groups = state.of::<GroupsState>().and_then(difference);
                of_groups.or_else(|| state.of::<TransactionsState>().and_then(difference))
            }
        };
        if let Some(difference) = difference {
            let explanation = format!("the image of group {group} on node {} {difference}", node_id(node));
            return Err(Failure::new("image_restores_state", explanation));
        }
    }
    Ok(())
}

fn difference<M: StateMachine + PartialEq + Debug>(state: &M) -> Option<String> {
    let mut image = Vec::new();
    state.encode_image(&mut image);
    let restored = match M::restore_image(&image) {
        Ok(restored) if restored == *state => return None,
        Ok(restored) => format!("{restored:#?}"),
        Err(error) => return Some(format!("cannot be decoded: {error}")),
    };
    let state = format!("{state:#?}");
    let (kept, decoded) = state.lines().zip(restored.lines()).find(|(one, other)| one != other).unwrap_or_default();
    Some(format!("decodes to `{}` where the state has `{}`", decoded.trim(), kept.trim()))
}
