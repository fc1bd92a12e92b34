//! Hides the replicas and shards of a disputed block from ordinary readers. A reader that overlooks `Block::is_disputed`
//! then fails, instead of delivering bytes that may be wrong. Only code that compares replicas reveals them.

use crate::v1::Block;

impl Block {
    /// Moves the locations and the shards to [`Block::withheld`], if the block is disputed.
    pub fn withhold_if_disputed(&mut self) {
        if self.is_disputed {
            self.withheld = Some(Box::new(Block {
                locations: std::mem::take(&mut self.locations),
                shards: self.shards.take(),
                ..Block::default()
            }));
        }
    }

    /// Undoes [`Self::withhold_if_disputed`] for this block and its extents. The block stays marked as disputed.
    pub fn reveal_sources(&mut self) {
        if let Some(withheld) = self.withheld.take() {
            self.locations = withheld.locations;
            self.shards = withheld.shards;
        }
        let stored = self
            .extents
            .iter_mut()
            .filter_map(|extent| extent.stored.as_mut());
        stored.for_each(Block::reveal_sources);
    }
}
