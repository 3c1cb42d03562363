//! Expressions that PostgreSQL prints with another meaning, so that no definition can take them to another node.

use fdw::router::{Levels, misprinted_name};
use pg::lists::cells;
use pg::relation::printed_name;
use pg::rows::parse_all;
use pg::strings::text_of;
use pg::walk::{Step, walk_tree};
use pg::{OrRaise, Report, length_checks};
use pgrx::pg_sys::{AsPgCStr, Node, NodeTag, Oid};
use pgrx::prelude::*;

use super::implied_operators::check_implied_operators;
use super::oids::{check_generation, check_number, check_quoted};
use super::queries;

/// Refuses a table with a misprinted expression in a constraint, default, index, policy, trigger or partition key.
#[allow(unsafe_code)]
pub fn check_printable_table(rel: Oid) -> Result<(), Report> {
    check_stored(
        "SELECT array_agg(partexprs::text) FROM pg_partitioned_table WHERE partrelid = $1 AND partexprs IS NOT NULL",
        rel,
    )?;
    check_generated_columns(rel)?;
    // SAFETY: stored expressions are analysed.
    stored_expressions(rel)?.into_iter().try_for_each(|it| unsafe { check_printable(it) })
}

#[allow(unsafe_code)]
fn check_generated_columns(rel: Oid) -> Result<(), Report> {
    let columns = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT a.attname, d.adbin
         FROM pg_catalog.pg_attrdef AS d
              JOIN pg_catalog.pg_attribute AS a
                  ON a.attrelid OPERATOR(pg_catalog.=) d.adrelid AND a.attnum OPERATOR(pg_catalog.=) d.adnum
         WHERE d.adrelid OPERATOR(pg_catalog.=) $1 AND a.attgenerated OPERATOR(pg_catalog.<>) ''",
        &[rel.into()],
    )?;
    parse_all(&columns)?.into_iter().try_for_each(|(column, tree): (String, String)| {
        // SAFETY: the catalogues hold only analysed trees.
        unsafe { check_generation(&column, pg_sys::stringToNode(tree.as_pg_cstr()).cast()) }
    })
}

/// Refuses a statement that has put an OID in quotes into the definition of a table or a view, and whose text is about
/// to be sent to other nodes.
#[allow(unsafe_code)]
pub fn check_quoted_oids(rel: Oid, statement: &str) -> Result<(), Report> {
    let rules = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT ev_action FROM pg_catalog.pg_rewrite WHERE ev_class OPERATOR(pg_catalog.=) $1",
        &[rel.into()],
    )?;
    // SAFETY: the catalogues hold only analysed trees.
    unsafe {
        let read = |tree: String| pg_sys::stringToNode(tree.as_pg_cstr()).cast();
        let rules = rules.into_iter().flatten().flatten().map(read);
        rules.chain(stored_expressions(rel)?).try_for_each(|it| check_quoted(it, statement))
    }
}

/// Refuses a table with a misprinted expression in an index.
pub fn check_printable_indexes(rel: Oid) -> Result<(), Report> {
    check_stored(
        "SELECT array_agg(tree::text) FROM pg_index, LATERAL (VALUES (indexprs), (indpred)) AS e(tree)
         WHERE indrelid = $1 AND tree IS NOT NULL",
        rel,
    )
}

/// Refuses a view, a domain or a function in SQL with a misprinted expression.
pub fn check_printable_object(catalog: Oid, id: Oid) -> Result<(), Report> {
    let query = match catalog {
        pg_sys::RelationRelationId => return check_printable_views(vec![id]),
        pg_sys::TypeRelationId => {
            "SELECT array_agg(conbin::text) FROM pg_constraint WHERE contypid = $1 AND conbin IS NOT NULL"
        }
        pg_sys::ProcedureRelationId => {
            "SELECT array_agg(prosqlbody::text) FROM pg_proc WHERE oid = $1 AND prosqlbody IS NOT NULL"
        }
        _ => return Ok(()),
    };
    check_stored(query, id)
}

/// Checks the array of node trees that `query` reads from the catalogues for an object.
#[allow(unsafe_code)]
fn check_stored(query: &'static str, id: Oid) -> Result<(), Report> {
    let trees = queries::look_up_pinned::<Vec<String>>(query, &[id.into()])?;
    // SAFETY: the catalogues hold only analysed trees.
    let check =
        |tree: String| unsafe { check_printable(pg_sys::stringToNode(tree.as_pg_cstr()).cast()) };
    trees.into_iter().flatten().try_for_each(check)
}

#[pg_extern(sql = false)]
fn view_definition(view: Oid) -> Option<String> {
    check_printable_views(vec![view]).or_raise();
    queries::select_one("SELECT pg_catalog.pg_get_viewdef($1)", &[view.into()]).or_raise()
}

/// Refuses views with a misprinted expression in their queries or rules.
#[allow(unsafe_code)]
pub fn check_printable_views(views: Vec<Oid>) -> Result<(), Report> {
    views.into_iter().try_for_each(|view| {
        let trees = queries::look_up_pinned::<Vec<String>>(
            "SELECT array_agg(ev_action::text) FROM pg_rewrite
             WHERE ev_class = $1",
            &[view.into()],
        )?;
        // SAFETY: each text is a stored list of analysed queries.
        let check = |tree: String| unsafe {
            let queries = pg_sys::stringToNode(tree.as_pg_cstr());
            cells(queries.cast()).for_each(|query| name_outputs(query, view));
            check_printable(queries.cast())
        };
        trees.into_iter().flatten().try_for_each(check).map_err(|mut report| {
            report.message = format!("cannot copy the definition of view {}", printed_name(view));
            report
        })
    })
}

/// Gives the outputs of a view's query the names that they are printed with: the view's, in every branch of a set
/// operation.
///
/// SAFETY: `query` is analysed and the caller's own copy.
#[allow(unsafe_code)]
unsafe fn name_outputs(query: *mut pg_sys::Query, view: Oid) {
    // SAFETY: the subqueries of a set operation are its branches; the guarded lookup gives a name or null.
    unsafe {
        if !(*query).setOperations.is_null() {
            let branches = cells::<pg_sys::RangeTblEntry>((*query).rtable).map(|it| (*it).subquery);
            branches.filter(|it| !it.is_null()).for_each(|it| name_outputs(it, view));
        }
        for output in cells::<pg_sys::TargetEntry>((*query).targetList) {
            let name = pg_sys::get_attname(view, (*output).resno, true);
            if !name.is_null() {
                (*output).resname = name;
            }
        }
    }
}

/// The expressions of a table's constraints, defaults, indexes, policies and triggers, in the current memory context.
#[allow(unsafe_code)]
pub fn stored_expressions(rel: Oid) -> Result<Vec<*mut Node>, Report> {
    let trees = queries::read_latest(
        pg_sys::RelationRelationId,
        "SELECT tree FROM (
             SELECT conbin FROM pg_catalog.pg_constraint WHERE conrelid OPERATOR(pg_catalog.=) $1
             UNION ALL SELECT adbin FROM pg_catalog.pg_attrdef WHERE adrelid OPERATOR(pg_catalog.=) $1
             UNION ALL SELECT tgqual FROM pg_catalog.pg_trigger WHERE tgrelid OPERATOR(pg_catalog.=) $1
             UNION ALL SELECT v FROM pg_catalog.pg_index, LATERAL (VALUES (indexprs), (indpred)) AS e(v)
                       WHERE indrelid OPERATOR(pg_catalog.=) $1
             UNION ALL SELECT v FROM pg_catalog.pg_policy, LATERAL (VALUES (polqual), (polwithcheck)) AS e(v)
                       WHERE polrelid OPERATOR(pg_catalog.=) $1) AS stored(tree)
         WHERE tree IS NOT NULL",
        &[rel.into()],
    )?;
    // SAFETY: each text is a stored expression, or a list of them.
    let read = |tree: String| unsafe { pg_sys::stringToNode(tree.as_pg_cstr()).cast() };
    Ok(trees.into_iter().flatten().flatten().map(read).collect())
}

/// Refuses an expression of which PostgreSQL would print a part with another meaning.
///
/// # Safety
/// `expression` is valid and analysed.
#[allow(unsafe_code)]
pub unsafe fn check_printable(expression: *mut Node) -> Result<(), Report> {
    let mut of_names: Option<&'static str> = None;
    // SAFETY: the expression is valid, and the walk passes its nodes.
    if unsafe {
        !walk_tree(expression, |node, _| Step::found_if(is_misprinted(node, &mut of_names)))
    } {
        return Ok(());
    }
    if let Some(reason) = of_names {
        return Err(Report::not_supported(
            "cannot send a definition with this query to other nodes",
        )
        .detail(format!("PostgreSQL may print it with another meaning, because {reason}."))
        .hint("Give the columns different names, or join with ON instead of USING."));
    }
    Err(Report::not_supported("cannot send a definition with this row constructor to other nodes",
    )
    .detail("PostgreSQL prints it so that null fields would be compared differently, or a value that is too long would be cut.")
    .hint("Cast each ROW(...) to a composite type, or compare the fields one by one."))
}

#[allow(unsafe_code)]
unsafe fn is_misprinted(node: *mut Node, of_names: &mut Option<&'static str>) -> bool {
    // SAFETY: `node` is valid; casts follow the tags.
    unsafe {
        check_implied_operators(node).and_then(|()| check_number(node)).or_raise();
        let is_bare_row = |it: *mut Node| {
            pg::nodes::is_a(it, NodeTag::T_RowExpr)
                && (*it.cast::<pg_sys::RowExpr>()).row_format
                    != pg_sys::CoercionForm::COERCE_EXPLICIT_CAST
        };
        match (*node).type_ {
            NodeTag::T_Query => {
                let levels = Levels::of(node.cast());
                *of_names = levels.iter().find_map(|(at, _)| misprinted_name(&levels, at));
                of_names.is_some()
            }
            // Records with nulls can be equal, which two row constructors beside an operator are not.
            NodeTag::T_OpExpr => {
                cells((*node.cast::<pg_sys::OpExpr>()).args).filter(|it| is_bare_row(*it)).count()
                    == 2
            }
            NodeTag::T_RowExpr if has_own_field_names(&*node.cast()) => {
                *of_names = Some("it takes the whole row of an alias of USING");
                true
            }
            NodeTag::T_RowExpr => {
                cells::<Node>((*node.cast::<pg_sys::RowExpr>()).args).any(|field| {
                    length_checks::has_length_check(field) && pg_sys::contain_var_clause(field)
                })
            }
            _ => false,
        }
    }
}

/// Whether the fields have other names than `f1`, `f2` and so on, which those of the printed `ROW(…)` would get.
///
/// SAFETY: `row` is analysed.
#[allow(unsafe_code)]
unsafe fn has_own_field_names(row: &pg_sys::RowExpr) -> bool {
    // SAFETY: the names are a list of Strings.
    let names = unsafe { cells::<pg_sys::String>(row.colnames).map(|it| text_of((*it).sval)) };
    row.row_typeid == pg_sys::RECORDOID
        && (1..).zip(names).any(|(at, name)| name != format!("f{at}"))
}
