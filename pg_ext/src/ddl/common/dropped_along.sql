-- The body of a DO block that fails if DROP TABLE of some tables, whose names are put in as an array, would silently
-- take an object of this node along. search_path is pg_catalog.
DECLARE
    tables oid[] := ARRAY(SELECT to_regclass(name)::oid FROM unnest({tables}::text[]) AS t(name));
    obstacle text;
BEGIN
    SELECT min(pg_describe_object(o.catalog, o.id, 0)) INTO obstacle
    FROM (SELECT tableoid, oid FROM pg_publication_rel WHERE prrelid = ANY (tables)
          UNION ALL
          SELECT tableoid, oid FROM pg_trigger
          WHERE tgconstrrelid = ANY (tables) AND tgrelid <> ALL (tables) AND NOT tgisinternal AND tgparentid = 0) AS o(catalog, id);
    IF obstacle IS NOT NULL THEN
        RAISE dependent_objects_still_exist USING
            MESSAGE = 'cannot change how a table is distributed that other objects depend on',
            DETAIL = format('Node %s has %s.', shardman.my_id(), obstacle),
            HINT = 'Drop what depends on it, and make it again afterwards.';
    END IF;
END
