//! The statements that do nothing but call a user's function.
#![allow(unsafe_code)]

use pg::lists::cells;
use pg::nodes::is_a;
use pgrx::pg_sys::{self, NodeTag};

use crate::session::is_unbegun_transaction;

/// How a statement calls its function.
#[derive(Clone, Copy)]
pub(super) enum Form {
    /// `CALL p(…)`.
    Procedure(*mut pg_sys::CallStmt),
    /// `SELECT f(…)`.
    Selected(*mut pg_sys::QueryDesc),
    /// `SELECT … FROM f(…)`.
    Scanned(*mut pg_sys::QueryDesc),
}

/// A statement that is about to run, and only calls a function. It has no destructor.
#[derive(Clone, Copy)]
pub struct Call {
    pub(super) form: Form,
    pub(super) expression: *mut pg_sys::FuncExpr,
    pub(super) plan: *mut pg_sys::PlannedStmt,
    pub(super) parameters: pg_sys::ParamListInfo,
    pub(super) receiver: *mut pg_sys::DestReceiver,
}

impl Call {
    /// The call of a utility statement. Raises nothing.
    ///
    /// # Safety
    /// The arguments are those of `ProcessUtility`, and the result is used within that call.
    pub unsafe fn of_utility(
        plan: *mut pg_sys::PlannedStmt,
        parameters: pg_sys::ParamListInfo,
        receiver: *mut pg_sys::DestReceiver,
    ) -> Option<Call> {
        // SAFETY: the cast follows the tag.
        unsafe {
            let statement = (*plan).utilityStmt;
            is_a(statement, NodeTag::T_CallStmt).then(|| {
                let statement = statement.cast::<pg_sys::CallStmt>();
                let (form, expression) = (Form::Procedure(statement), (*statement).funcexpr);
                Call { form, expression, plan, parameters, receiver }
            })
        }
    }

    /// The call of a query. Raises nothing.
    ///
    /// # Safety
    /// `statement` has been started, and the result is used before it ends.
    pub unsafe fn of_query(statement: *mut pg_sys::QueryDesc) -> Option<Call> {
        // SAFETY: a started statement has a plan, and each cast follows the tag.
        unsafe {
            let plan = (*statement).plannedstmt;
            let top = &*(*plan).planTree;
            let (form, expression) = match top.type_ {
                NodeTag::T_Result if is_one_row(top) => (Form::Selected(statement), selected(top)?),
                NodeTag::T_ProjectSet
                    if is_one_row(&*top.lefttree) && (*top.lefttree).targetlist.is_null() =>
                {
                    (Form::Selected(statement), selected(top)?)
                }
                NodeTag::T_FunctionScan => {
                    let scan = &*(*plan).planTree.cast::<pg_sys::FunctionScan>();
                    let function = &*only::<pg_sys::RangeTblFunction>(scan.functions)?;
                    let is_plain = !scan.funcordinality && function.funccolnames.is_null();
                    (Form::Scanned(statement), is_plain.then_some(function.funcexpr)?)
                }
                _ => return None,
            };
            let is_all = (*plan).commandType == pg_sys::CmdType::CMD_SELECT
                && (*plan).subplans.is_null()
                && top.qual.is_null()
                && is_a(expression, NodeTag::T_FuncExpr);
            let (parameters, receiver) = ((*statement).params, (*statement).dest);
            let call = Call { form, expression: expression.cast(), plan, parameters, receiver };
            (is_all && is_users(call.function())).then_some(call)
        }
    }

    /// Whether the client has sent the statement as a transaction of its own, at READ COMMITTED and not read-only.
    pub fn is_whole_transaction(self) -> bool {
        // SAFETY: the plan is about to run.
        unsafe { is_unbegun_transaction(self.plan) }
    }

    /// The function or procedure that is called.
    pub fn function(self) -> pg_sys::Oid {
        // SAFETY: the expression belongs to the running statement.
        unsafe { (*self.expression).funcid }
    }
}

pub(super) fn is_users(function: pg_sys::Oid) -> bool {
    function.to_u32() >= pg_sys::FirstNormalObjectId
}

/// Whether a plan is a Result without input and condition.
fn is_one_row(plan: &pg_sys::Plan) -> bool {
    plan.type_ == NodeTag::T_Result
        && plan.lefttree.is_null()
        // SAFETY: the cast follows the tag.
        && unsafe { (*std::ptr::from_ref(plan).cast::<pg_sys::Result>()).resconstantqual.is_null() }
}

/// The expression of a plan that has one column.
fn selected(plan: &pg_sys::Plan) -> Option<*mut pg_sys::Node> {
    // SAFETY: a target list holds TargetEntry nodes.
    unsafe { only::<pg_sys::TargetEntry>(plan.targetlist).map(|entry| (*entry).expr.cast()) }
}

/// SAFETY: `list` is null or a list of pointers to `T`.
unsafe fn only<T>(list: *mut pg_sys::List) -> Option<*mut T> {
    // SAFETY: `list` is null or a list of pointers.
    let mut items = unsafe { cells::<T>(list) };
    items.next().filter(|_| items.next().is_none())
}
