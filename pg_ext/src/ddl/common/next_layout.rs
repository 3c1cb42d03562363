//! The partitions of a table that is made anew, which no option of CREATE TABLE can say.

use std::cell::RefCell;

use cluster::sharding::Layout;

thread_local! {
    static NEXT: RefCell<Option<Layout>> = const { RefCell::new(None) };
}

/// While alive, the next colocation group that is made gets these partitions.
pub struct NextLayout(());

impl NextLayout {
    /// None leaves them to be placed as ever.
    pub fn set(layout: Option<Layout>) -> NextLayout {
        NEXT.set(layout);
        NextLayout(())
    }

    /// For the group that is being made.
    pub fn take() -> Option<Layout> {
        NEXT.take()
    }
}

impl Drop for NextLayout {
    fn drop(&mut self) {
        NEXT.set(None);
    }
}
