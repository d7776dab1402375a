//! An ordered map for ids that are issued in sequence.

use std::ops::Index;

/// A map from ids to values, stored as a sorted vector. A lookup takes one step while the ids have
/// no gaps, and a binary search otherwise. Insertion and removal move the later items.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct IdMap<V>(Vec<(u32, V)>);

impl<V> Default for IdMap<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> IdMap<V> {
    /// Returns the index of an id, or the index at which it would be inserted.
    #[inline]
    fn search(&self, id: u32) -> Result<usize, usize> {
        let guess = id.wrapping_sub(self.0.first().map_or(0, |it| it.0)) as usize;
        match self.0.get(guess) {
            Some(item) if item.0 == id => Ok(guess),
            _ => self.0.binary_search_by_key(&id, |it| it.0),
        }
    }

    /// Returns the value of an id.
    #[inline]
    pub fn get(&self, id: &u32) -> Option<&V> {
        Some(&self.0.get(self.search(*id).ok()?)?.1)
    }

    /// Returns the value of an id.
    #[inline]
    pub fn get_mut(&mut self, id: &u32) -> Option<&mut V> {
        let index = self.search(*id).ok()?;
        Some(&mut self.0.get_mut(index)?.1)
    }

    /// Returns whether the id has a value.
    pub fn contains_key(&self, id: &u32) -> bool {
        self.search(*id).is_ok()
    }

    /// Sets the value of an id, and returns its previous value.
    pub fn insert(&mut self, id: u32, value: V) -> Option<V> {
        match self.search(id) {
            Ok(index) => Some(std::mem::replace(&mut self.0.get_mut(index)?.1, value)),
            Err(index) => {
                // Most maps have one item, and a vector would start with room for four.
                self.0.reserve_exact(usize::from(self.0.is_empty()));
                self.0.insert(index, (id, value));
                None
            }
        }
    }

    /// Removes an id, and returns its value.
    pub fn remove(&mut self, id: &u32) -> Option<V> {
        let (_, value) = self.0.remove(self.search(*id).ok()?);
        if self.0.capacity() > 4 * self.0.len() {
            self.0.shrink_to(2 * self.0.len());
        }
        Some(value)
    }

    /// Keeps only the items for which `keeps` returns `true`.
    pub fn retain(&mut self, mut keeps: impl FnMut(&u32, &mut V) -> bool) {
        self.0.retain_mut(|(id, value)| keeps(id, value));
    }

    /// Returns the number of ids.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no ids.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the items in the order of their ids.
    pub fn iter(&self) -> <&Self as IntoIterator>::IntoIter {
        self.into_iter()
    }

    /// Returns the ids in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &u32> + Clone {
        self.0.iter().map(|it| &it.0)
    }

    /// Returns the values in the order of their ids.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.0.iter().map(|it| &it.1)
    }

    /// Returns the values in the order of their ids.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|it| &mut it.1)
    }

    /// Returns the values in the order of their ids.
    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_iter().map(|it| it.1)
    }
}

impl<V> Index<&u32> for IdMap<V> {
    type Output = V;

    #[expect(clippy::expect_used, reason = "indexing panics by convention")]
    fn index(&self, id: &u32) -> &V {
        self.get(id).expect("the map has the id")
    }
}

impl<V> IntoIterator for IdMap<V> {
    type Item = (u32, V);
    type IntoIter = std::vec::IntoIter<(u32, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, V> IntoIterator for &'a IdMap<V> {
    type Item = (&'a u32, &'a V);
    type IntoIter = std::iter::Map<std::slice::Iter<'a, (u32, V)>, fn(&'a (u32, V)) -> Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter().map(|(id, value)| (id, value))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_agrees_with_a_tree_after_any_insertions_and_removals() {
        let ids = [0, 1, 2, 4, u32::MAX];
        for program in 0..10_usize.pow(4) {
            let (mut map, mut tree) = (IdMap::default(), BTreeMap::new());
            for step in 0..4 {
                let choice = program / 10_usize.pow(step) % 10;
                let id = ids.into_iter().nth(choice / 2).unwrap_or_default();
                match choice % 2 {
                    0 => assert_eq!(map.insert(id, step), tree.insert(id, step)),
                    _ => assert_eq!(map.remove(&id), tree.remove(&id)),
                }
                assert!(map.iter().eq(&tree));
                assert!(
                    (0..6)
                        .chain([u32::MAX])
                        .all(|id| map.get(&id) == tree.get(&id))
                );
            }
        }
    }
}
