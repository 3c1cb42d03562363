//! The partition layout of a rebuilt table, which no option of CREATE TABLE can express.

use std::cell::RefCell;

use cluster::sharding::Layout;

thread_local! {
    static NEXT: RefCell<Option<Layout>> = const { RefCell::new(None) };
}

/// While alive, the next colocation group that is created gets these partitions.
pub struct NextLayout(());

impl NextLayout {
    /// Sets the layout; `None` leaves the default placement.
    pub fn set(layout: Option<Layout>) -> NextLayout {
        NEXT.set(layout);
        NextLayout(())
    }

    /// Takes the layout for the group that is being created.
    pub fn take() -> Option<Layout> {
        NEXT.take()
    }
}

impl Drop for NextLayout {
    fn drop(&mut self) {
        NEXT.set(None);
    }
}
