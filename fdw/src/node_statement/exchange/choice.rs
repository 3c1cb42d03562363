//! Decides whether exchanging rows between the nodes costs less than bringing them to one node.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr::null_mut;

use pgrx::pg_sys::Query;
use pgrx::{GucSetting, PostgresGucEnum, pg_sys};

/// `shardman.exchange`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PostgresGucEnum)]
pub enum Mode {
    /// Exchange rows where that costs less.
    #[name = c"auto"]
    Auto,
    /// Never exchange rows.
    #[name = c"off"]
    Off,
    /// Exchange rows wherever possible.
    #[name = c"force"]
    Force,
}

/// The value of `shardman.exchange`.
pub static MODE: GucSetting<Mode> = GucSetting::<Mode>::new(Mode::Auto);

thread_local! {
    /// Set while the alternative to an exchange is planned, or a query is planned only for an estimate.
    static IS_CLOSED: Cell<bool> = const { Cell::new(false) };
}

/// Keeps statements from exchanging rows while it lives.
pub struct Closed(bool);

impl Closed {
    /// Disables exchanges until the result is dropped.
    pub fn begin() -> Closed {
        Closed(IS_CLOSED.replace(true))
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        IS_CLOSED.set(self.0);
    }
}

/// Whether rows may be exchanged.
pub fn is_open() -> bool {
    MODE.get() != Mode::Off && !IS_CLOSED.get()
}

/// Whether rows are exchanged regardless of cost.
pub fn is_forced() -> bool {
    MODE.get() == Mode::Force
}

/// Whether a query costs less if rows are exchanged for it: `outer` then takes its place, once `sources` have been
/// read.
///
/// # Safety
/// The queries are valid, analysed and rewritten. They are not changed.
pub unsafe fn is_cheaper(query: *mut Query, outer: *mut Query, sources: &[*mut Query]) -> bool {
    if is_forced() {
        return true;
    }
    let _closed = Closed::begin();
    // SAFETY: the queries are valid, and only copies of them are planned.
    unsafe {
        let copy = |query: *mut Query| pg_sys::copyObjectImpl(query.cast()).cast::<Query>();
        let rebuilt = |query: *mut Query| {
            (*(*pg_sys::pg_plan_query(copy(query), c"".as_ptr(), 0, null_mut())).planTree)
                .total_cost
        };
        let rest = pg_sys::standard_planner(copy(outer), c"".as_ptr(), 0, null_mut());
        let rest = (*(*rest).planTree).total_cost;
        let exchange = sources.iter().map(|source| rebuilt(*source)).sum::<f64>() + rest;
        let other = rebuilt(query);
        pgrx::debug1!("exchanging rows costs {exchange:.0}, bringing them to one node {other:.0}");
        exchange < other
    }
}
