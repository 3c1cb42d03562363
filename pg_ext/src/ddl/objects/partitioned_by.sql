-- The tables whose partition key has, or is computed from, a value of one of the types $1.
-- Each column that a key uses depends internally on its table. The table depends on the types, functions
-- and operators that the key's expressions name.
SELECT k.partrelid
FROM pg_partitioned_table AS k
     JOIN pg_depend AS d ON d.classid = 'pg_class'::regclass AND d.objid = k.partrelid
WHERE CASE WHEN d.deptype = 'i' THEN (SELECT atttypid FROM pg_attribute WHERE attrelid = d.objid AND attnum = d.objsubid)
           WHEN d.objsubid > 0 THEN NULL
           WHEN d.refclassid = 'pg_type'::regclass THEN d.refobjid
           WHEN d.refclassid = 'pg_proc'::regclass THEN (SELECT prorettype FROM pg_proc WHERE oid = d.refobjid)
           WHEN d.refclassid = 'pg_operator'::regclass THEN (SELECT oprresult FROM pg_operator WHERE oid = d.refobjid)
      END = ANY ($1)
