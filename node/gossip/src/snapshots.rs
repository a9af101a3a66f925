//! A large collection that readers share as immutable snapshots, and that changes an entry at a time.
//!
//! Two copies take turns: once its readers have moved on, the older copy gets the entries that it has missed, and becomes the
//! next snapshot. The collection is copied whole only if a reader still uses the older copy.

use std::{collections::BTreeSet, sync::Arc};

/// A collection whose entries can be copied one by one.
pub trait Keyed: Clone {
    /// What names an entry.
    type Key: Ord;

    /// Makes the entry at `key` the same as in `other`, which may have none.
    fn copy_entry(&mut self, other: &Self, key: &Self::Key);
}

/// See the module documentation.
#[derive(Debug)]
pub struct Snapshots<T: Keyed> {
    current: Arc<T>,
    spare: Option<Spare<T, T::Key>>,
}

/// The snapshot before the current snapshot.
#[derive(Debug)]
struct Spare<T, K> {
    snapshot: Arc<T>,
    /// The entries in which it differs from the current snapshot.
    missed: BTreeSet<K>,
}

impl<T: Keyed + Default> Default for Snapshots<T> {
    fn default() -> Self {
        Self { current: Arc::default(), spare: None }
    }
}

impl<T: Keyed> Snapshots<T> {
    /// The present state.
    pub fn current(&self) -> &Arc<T> {
        &self.current
    }

    /// The collection, for changes to the entries at `keys` only. Snapshots that readers already have do not see the changes.
    pub fn edit(&mut self, keys: impl IntoIterator<Item = T::Key>) -> &mut T {
        if Arc::get_mut(&mut self.current).is_none() {
            let next = self.take_spare_caught_up().unwrap_or_else(|| Arc::new(T::clone(&self.current)));
            let previous = std::mem::replace(&mut self.current, next);
            self.spare = Some(Spare { snapshot: previous, missed: BTreeSet::new() });
        }
        if let Some(spare) = &mut self.spare {
            spare.missed.extend(keys);
        }
        Arc::make_mut(&mut self.current)
    }

    /// Takes the older copy and brings it up to date; `None` if there is none, or a reader still holds it.
    fn take_spare_caught_up(&mut self) -> Option<Arc<T>> {
        let Spare { mut snapshot, missed } = self.spare.take()?;
        let entries = Arc::get_mut(&mut snapshot)?;
        for key in &missed {
            entries.copy_entry(&self.current, key);
        }
        Some(snapshot)
    }

    /// Drops the older copy, and with it the entries that only it has. The next change copies the collection.
    pub fn release(&mut self) {
        self.spare = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// A map, and how often it was copied whole.
    #[derive(Debug, Default)]
    struct Counted(BTreeMap<u8, u8>, usize);

    impl Clone for Counted {
        fn clone(&self) -> Self {
            Self(self.0.clone(), self.1 + 1)
        }
    }

    impl Keyed for Counted {
        type Key = u8;

        fn copy_entry(&mut self, other: &Self, key: &u8) {
            self.0.remove(key);
            self.0.extend(other.0.get(key).map(|value| (*key, *value)));
        }
    }

    proptest! {
        #[test]
        fn each_snapshot_stays_what_a_copy_would_be(steps: Vec<(u8, Option<u8>, bool)>, retained in 1..4_usize) {
            let (mut snapshots, mut model) = (Snapshots::<Counted>::default(), BTreeMap::new());
            let mut taken = Vec::new();
            for (key, value, is_taken) in steps {
                for map in [&mut snapshots.edit([key % 8]).0, &mut model] {
                    map.remove(&(key % 8));
                    map.extend(value.map(|value| (key % 8, value)));
                }
                prop_assert_eq!(&snapshots.current().0, &model);
                prop_assert!(taken.iter().all(|(snapshot, copy): &(Arc<Counted>, _)| snapshot.0 == *copy));
                if is_taken {
                    taken.insert(0, (snapshots.current().clone(), model.clone()));
                    taken.truncate(retained);
                }
                prop_assert!(retained > 1 || snapshots.current().1 <= 1, "a reader that keeps up costs one copy in all");
            }
        }
    }
}
