//! The foreign keys of leaves, which enforce those of their parents.

use cluster::sharding::NOT_VALID;
use pg::rows::Required;
use pg::{Report, query, rows};
use pgrx::pg_sys::Oid;
use pgrx::prelude::*;

use crate::catalog::ActingAs;
use crate::catalog::constraints::set_validated;
use crate::catalog::own_work::OwnWork;
use crate::tables::references;

/// The OID of pg_catalog.pg_constraint, the same in every database.
const PG_CONSTRAINT: u32 = 2606;

/// A leaf's foreign key that is missing on this node.
struct Missing {
    statement: String,
    leaf: Oid,
    /// The parent's constraint.
    constraint: Oid,
    /// The leaf's owner.
    owner: Oid,
    /// The GRANT and REVOKE that let the owner reference the other leaf temporarily; `None` if no grant is needed.
    grant: Option<(String, String)>,
}

impl Missing {
    /// Whether all rows are known to satisfy the parent's constraint.
    fn is_valid(&self) -> bool {
        !self.statement.ends_with(NOT_VALID)
    }
}

/// Gives the local partitions here the foreign keys that their parents have: those between `rel` and any sharded or
/// replicated table, in both directions, of the partition with the number `partition` or of all. What is there already
/// stays. Existing rows are checked, if the parent's foreign key is valid.
///
/// To be called for each table of a group when one of its partitions becomes a local partition on this node. Locks
/// leaves as ADD FOREIGN KEY does.
pub fn enforce(rel: Oid, partition: Option<u16>) -> Result<(), Report> {
    add_missing(rel, partition, true)
}

/// Adds the missing foreign keys of a partition without checking its rows, which come from one that had the keys.
pub fn enforce_without_validation(rel: Oid, partition: u16) -> Result<(), Report> {
    add_missing(rel, Some(partition), false)
}

fn add_missing(rel: Oid, partition: Option<u16>, validates: bool) -> Result<(), Report> {
    references::update_triggers(rel)?;
    let missing = missing_keys(rel, partition)?;
    if missing.is_empty() {
        return Ok(());
    }
    let _own_work = OwnWork::begin();
    for key in missing {
        if let Some((grant, _)) = &key.grant {
            let _acting = ActingAs::owner_of_the_catalogs();
            Spi::run(grant)?;
        }
        {
            // As the leaf's owner: checking the rows may run the owner's code.
            let _acting = ActingAs::user(key.owner);
            let how = if validates || !key.is_valid() { "" } else { NOT_VALID };
            Spi::run(&format!("{}{how}", key.statement))?;
        }
        if let Some((_, revoke)) = &key.grant {
            let _acting = ActingAs::owner_of_the_catalogs();
            Spi::run(revoke)?;
        }
        link_to_parent(key.leaf, key.constraint, !validates && key.is_valid())?;
    }
    references::disable_new_triggers()
}

fn missing_keys(rel: Oid, partition: Option<u16>) -> Result<Vec<Missing>, Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    let partition = partition.map_or(-1, i32::from);
    let found = rows::select::<(String, Oid, Oid, Oid, Option<String>, String)>(
        "SELECT shardman.describe_leaf_foreign_key(k.oid, l.oid, r.oid), l.oid, k.oid, l.relowner,
                    CASE WHEN l.relowner OPERATOR(pg_catalog.<>) r.relowner
                              AND NOT pg_catalog.has_table_privilege(l.relowner, r.oid, 'REFERENCES') THEN
                        pg_catalog.format('REFERENCES ON %s.%I ', r.relnamespace::pg_catalog.regnamespace, r.relname) END,
                    pg_catalog.quote_ident(pg_catalog.pg_get_userbyid(l.relowner))
             FROM pg_catalog.pg_constraint AS k
                  JOIN shardman.sharded_table AS t ON t.rel OPERATOR(pg_catalog.=) k.conrelid
                  JOIN pg_catalog.pg_inherits AS li ON li.inhparent OPERATOR(pg_catalog.=) k.conrelid
                  JOIN pg_catalog.pg_class AS part ON part.oid OPERATOR(pg_catalog.=) li.inhrelid
                  -- The partition itself, or its subpartitions.
                  CROSS JOIN LATERAL pg_catalog.pg_partition_tree(part.oid) AS own
                  JOIN pg_catalog.pg_class AS l ON l.oid OPERATOR(pg_catalog.=) own.relid
                  JOIN LATERAL (
                      SELECT i.inhrelid AS rel FROM pg_catalog.pg_inherits AS i WHERE i.inhparent OPERATOR(pg_catalog.=) k.confrelid
                      UNION ALL
                      SELECT o.rel FROM shardman.replicated_table AS o WHERE o.rel OPERATOR(pg_catalog.=) k.confrelid) AS ri ON true
                  JOIN pg_catalog.pg_class AS r ON r.oid OPERATOR(pg_catalog.=) ri.rel
             WHERE k.contype OPERATOR(pg_catalog.=) 'f'
               AND NOT EXISTS (SELECT FROM pg_catalog.pg_trigger AS t
                               WHERE t.tgconstraint OPERATOR(pg_catalog.=) k.oid
                                 AND t.tgfoid OPERATOR(pg_catalog.=) pg_catalog.to_regproc('shardman.keep_reference'))
               AND (k.conrelid OPERATOR(pg_catalog.=) $1 OR k.confrelid OPERATOR(pg_catalog.=) $1)
               AND l.relkind OPERATOR(pg_catalog.=) 'r' AND r.relkind OPERATOR(pg_catalog.=) 'r'
               AND (r.oid OPERATOR(pg_catalog.=) k.confrelid OR
                    pg_catalog.pg_get_expr(part.relpartbound, part.oid) OPERATOR(pg_catalog.=) pg_catalog.pg_get_expr(r.relpartbound, r.oid))
               AND ($2 OPERATOR(pg_catalog.<) 0 OR
                    part.relname OPERATOR(pg_catalog.~) pg_catalog.concat('_', $2, '$'))
               AND NOT EXISTS (
                   SELECT FROM pg_catalog.pg_depend AS d
                        JOIN pg_catalog.pg_constraint AS lk ON lk.oid OPERATOR(pg_catalog.=) d.objid
                   WHERE d.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                     AND d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_constraint'::pg_catalog.regclass
                     AND d.refobjid OPERATOR(pg_catalog.=) k.oid AND lk.conrelid OPERATOR(pg_catalog.=) l.oid)
             ORDER BY l.relname, k.conname",
        &[rel.into(), partition.into()],
    )?;
    let missing = found.into_iter().map(|(statement, leaf, constraint, owner, privilege, role)| {
        let grant =
            privilege.map(|it| (format!("GRANT {it}TO {role}"), format!("REVOKE {it}FROM {role}")));
        Missing { statement, leaf, constraint, owner, grant }
    });
    Ok(missing.collect())
}

/// Makes a leaf's new foreign key depend on the parent's, and marks it valid if it `is_known` to hold.
#[allow(unsafe_code)]
fn link_to_parent(leaf: Oid, constraint: Oid, is_known: bool) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    // The leaf's constraint has the name of the parent's.
    let own = query::get_one::<Oid>(
        "SELECT l.oid FROM pg_constraint AS l
              JOIN pg_constraint AS p ON p.conname = l.conname
         WHERE l.conrelid = $1 AND p.oid = $2",
        &[leaf.into(), constraint.into()],
    )?;
    let own = own.required("the foreign key of a partition")?;
    if is_known {
        set_validated(own, leaf, true)?;
    }
    let address = |object| pg_sys::ObjectAddress {
        classId: Oid::from(PG_CONSTRAINT),
        objectId: object,
        objectSubId: 0,
    };
    let (own, parent) = (address(own), address(constraint));
    // SAFETY: both constraints exist.
    unsafe {
        pg_sys::recordDependencyOn(&own, &parent, pg_sys::DependencyType::DEPENDENCY_AUTO);
        pg_sys::CommandCounterIncrement();
    }
    Ok(())
}

/// Makes the foreign keys of `rel`, or of all its leaves, depend on the parent's keys of the same name, after
/// `pg_upgrade` has recreated them.
pub fn link_leaf_keys(rel: Oid) -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    Ok(Spi::run_with_args(
        "INSERT INTO pg_catalog.pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
         SELECT 'pg_catalog.pg_constraint'::pg_catalog.regclass, l.oid, 0,
                'pg_catalog.pg_constraint'::pg_catalog.regclass, p.oid, 0, 'a'
         FROM pg_catalog.pg_constraint AS p
              JOIN pg_catalog.pg_partition_tree($1) AS t ON t.isleaf
              JOIN pg_catalog.pg_constraint AS l ON l.conrelid OPERATOR(pg_catalog.=) t.relid
                                                AND l.conname OPERATOR(pg_catalog.=) p.conname
         WHERE p.contype OPERATOR(pg_catalog.=) 'f' AND l.contype OPERATOR(pg_catalog.=) 'f'
           AND l.conparentid OPERATOR(pg_catalog.=) 0::pg_catalog.oid
           AND p.conrelid OPERATOR(pg_catalog.=) pg_catalog.pg_partition_root($1)
           AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend AS d
                           WHERE d.objid OPERATOR(pg_catalog.=) l.oid AND d.refobjid OPERATOR(pg_catalog.=) p.oid
                             AND d.classid OPERATOR(pg_catalog.=) l.tableoid AND d.refclassid OPERATOR(pg_catalog.=) p.tableoid)",
        &[rel.into()],
    )?)
}
