//! The start and the end of a statement that writes via the parent.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::rc::Rc;

use pg::lists::cells;
use pg::memory::ContextGuard;
use pg::rows::Required;
use pg::{Error, executor};
use pgrx::pg_sys::{self, EState, ModifyTableState, PlanState, QueryDesc};

use super::access_method;
use super::plan::is_marked;
use super::target::{Outermost, Target};

thread_local! {
    /// The innermost statement whose actions are running.
    static ACTING: RefCell<Option<Rc<Outermost>>> = const { RefCell::new(None) };
}

/// Restores [`ACTING`].
struct Acting(Option<Rc<Outermost>>);

impl Drop for Acting {
    fn drop(&mut self) {
        ACTING.set(self.0.take());
    }
}

struct Statement {
    targets: Vec<*mut Target>,
    outermost: Rc<Outermost>,
}

/// The parts of a statement that write via the parent.
///
/// SAFETY: `statement` has been started, and outlives the result.
unsafe fn marked_parts(statement: *mut QueryDesc) -> impl Iterator<Item = *mut ModifyTableState> {
    // SAFETY: the executor lists the ModifyTable nodes that set no command tag, and each such node has a subplan.
    unsafe {
        let main = (*statement).planstate;
        let others = cells::<PlanState>((*(*statement).estate).es_auxmodifytables);
        (others.filter(move |node| *node != main).chain([main]))
            .filter(|node| (**node).type_ == pg_sys::NodeTag::T_ModifyTableState)
            .filter(|node| is_marked((*(*(**node).plan).lefttree).targetlist))
            .map(|node| node.cast())
    }
}

/// Whether a statement writes via the parent. Cheap, and raises nothing.
///
/// # Safety
/// `statement` has been started.
pub unsafe fn concerns(statement: *mut QueryDesc) -> bool {
    // SAFETY: the iterator ends here.
    unsafe { marked_parts(statement) }.next().is_some()
}

/// Gives the parents their access method.
///
/// # Safety
/// `statement` has been started, and has not run yet.
pub unsafe fn begin(statement: *mut QueryDesc) -> Result<(), Error> {
    // SAFETY: all that is made here lives in the statement's memory.
    unsafe {
        let estate = (*statement).estate;
        let _context = ContextGuard::enter((*estate).es_query_cxt);
        let outermost = match executor::leaves_triggers_to_caller(estate) {
            true => {
                ACTING.with_borrow(Clone::clone).required("the statement that an action is for")?
            }
            false => Rc::new(Outermost::new(estate)),
        };
        let (changed, mut targets) = (Rc::default(), Vec::new());
        for node in marked_parts(statement) {
            let target = Target::new(node, outermost.clone(), Rc::clone(&changed))?;
            targets.push(access_method::install(node, target));
        }
        executor::run_before_triggers(estate, Statement { targets, outermost }, end);
    }
    Ok(())
}

/// Waits for the last rows, and runs the actions of foreign keys. A frame without destructors.
///
/// SAFETY: `estate` runs the statement.
unsafe fn end(statement: &Statement, estate: *mut EState) {
    let Statement { targets, outermost } = statement;
    // SAFETY: the targets live as long as the statement, and none of them is running.
    unsafe {
        pg::callback(|| targets.iter().try_for_each(|target| (**target).flush()));
        if executor::leaves_triggers_to_caller(estate) {
            return;
        }
        fdw::within_trigger(estate, &mut || {
            pg::callback(|| {
                let _acting = Acting(ACTING.replace(Some(outermost.clone())));
                Ok(outermost.actions.run()?)
            })
        });
    }
}
