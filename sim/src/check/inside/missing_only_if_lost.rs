//! A starting node finds every segment that its durable state refers to, unless its disk is damaged. A file may be
//! deleted only after the last reference to it is durably gone.

use crate::{
    failure::Failure,
    world::{core::NodeView, node::node_id},
};

/// `is_damaged`: the node's disk may have lost data since it was last empty.
pub fn observe(node: usize, view: &NodeView, is_damaged: bool) -> Result<(), Failure> {
    if is_damaged || view.missing_segments == 0 {
        return Ok(());
    }
    let explanation = format!(
        "node {node} misses {} segments, and its disk lost nothing",
        view.missing_segments,
        node = node_id(node)
    );
    Err(Failure::new("missing_only_if_lost", explanation))
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::*, *};

    #[test]
    fn a_segment_that_was_removed_too_early_is_caught() {
        let mut view = node(group());
        assert_eq!(observe(0, &view, false), Ok(()));
        view.missing_segments = 1;
        assert!(observe(0, &view, false).is_err());
        assert_eq!(observe(0, &view, true), Ok(()), "a damaged disk may lack segments");
    }
}
