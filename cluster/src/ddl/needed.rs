//! What managed tables use and is not managed itself: schemas, types, functions and the like.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// An object, and how to make it on a server that lacks it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeededObject {
    /// The name for messages: `function s.f(integer)`.
    pub name: String,
    /// An SQL expression over the catalogues: its OID on a server, or NULL if that lacks it.
    /// Without one the statements are run in any case.
    #[serde(default)]
    pub id: Option<String>,
    /// The catalogue that it is in, if what a server has under the name must be the same.
    #[serde(default)]
    pub catalog: Option<u32>,
    /// The role that makes it, and so owns it; without one the server does.
    pub owner: Option<String>,
    /// The statements that create the object, in order.
    pub definition: Vec<String>,
    /// Privileges and comments, and a view's rules, triggers and defaults.
    #[serde(default)]
    pub attachments: Vec<String>,
    /// Whether what a server has under the name must also [act like](Self::acts_like) it.
    #[serde(default)]
    pub is_strict: bool,
}

impl NeededObject {
    /// Whether both have the same owner, rules, triggers and defaults.
    pub fn acts_like(&self, other: &NeededObject) -> bool {
        let acts = |it: &&String| it.starts_with("CREATE ") || it.starts_with("ALTER ");
        self.owner == other.owner
            && self.attachments.iter().filter(acts).eq(other.attachments.iter().filter(acts))
    }
}

/// A catalogue's OID and that of an object in it.
pub type ObjectAddress = (u32, u32);

/// The objects of `needs`, pairs of one and another that must be there before it, in an order in
/// which they can be made. Where objects need each other the order is any.
pub fn in_order_of_need(needs: &[(ObjectAddress, ObjectAddress)]) -> Vec<ObjectAddress> {
    let mut needed_by: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (object, needed) in needs {
        needed_by.entry(*object).or_default().push(*needed);
    }
    let (mut begun, mut order) = (BTreeSet::new(), Vec::new());
    for (object, _) in needs {
        // The flag says whether the object's dependencies have been visited.
        let mut stack = vec![(*object, false)];
        while let Some((object, is_done)) = stack.pop() {
            if is_done {
                order.push(object);
            } else if begun.insert(object) {
                stack.push((object, true));
                let needed = needed_by.get(&object).into_iter().flatten();
                stack.extend(needed.rev().map(|needed| (*needed, false)));
            }
        }
    }
    order
}

/// The objects in `missing`, and whatever needs one of them, directly or not.
pub fn with_what_needs(
    missing: BTreeSet<ObjectAddress>,
    needs: &[(ObjectAddress, ObjectAddress)],
) -> BTreeSet<ObjectAddress> {
    let mut needed: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (object, need) in needs {
        needed.entry(*need).or_default().push(*object);
    }
    let mut found = missing.clone();
    let mut last: Vec<_> = missing.into_iter().collect();
    while let Some(object) = last.pop() {
        let needing = needed.get(&object).into_iter().flatten();
        last.extend(needing.filter(|needing| found.insert(**needing)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn object(id: u32) -> ObjectAddress {
        (1, id)
    }

    fn order(needs: &[(u32, u32)]) -> Vec<u32> {
        let needs: Vec<_> = needs.iter().map(|(a, b)| (object(*a), object(*b))).collect();
        in_order_of_need(&needs).into_iter().map(|(_, id)| id).collect()
    }

    #[test]
    fn what_is_needed_comes_first_however_far_away() {
        // A table, its check, the function in it, the function's type.
        assert_eq!(order(&[(1, 2), (1, 4), (2, 3), (3, 4)]), [4, 3, 2, 1]);
        assert_eq!(order(&[]), [0; 0]);
    }

    #[test]
    fn what_cannot_be_made_takes_along_all_that_needs_it() {
        let needs = [(1, 2), (2, 3), (4, 3), (4, 5), (6, 5), (3, 2)];
        let needs: Vec<_> = needs.iter().map(|(a, b)| (object(*a), object(*b))).collect();
        let found = with_what_needs(BTreeSet::from([object(3)]), &needs);
        assert_eq!(found, [1, 2, 3, 4].map(object).into());
    }

    #[test]
    fn objects_that_need_each_other_come_once() {
        let mut found = order(&[(1, 2), (2, 1), (2, 3), (3, 2)]);
        assert_eq!(found[0], 3);
        found.sort_unstable();
        assert_eq!(found, [1, 2, 3]);
    }
}
