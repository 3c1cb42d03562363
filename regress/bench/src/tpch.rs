//! The tables and queries of TPC-H, as the crate `tpchgen` makes them.
//!
//! Orders and their items are distributed by the order, parts and their suppliers by the part,
//! customers by the customer; the small tables are replicated.

use std::fmt::Display;
use std::fs;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use tpchgen::csv::{
    CustomerCsv, LineItemCsv, NationCsv, OrderCsv, PartCsv, PartSuppCsv, RegionCsv, SupplierCsv,
};
use tpchgen::generators::{
    CustomerGenerator, LineItemGenerator, NationGenerator, OrderGenerator, PartGenerator,
    PartSuppGenerator, RegionGenerator, SupplierGenerator,
};
use tpchgen::q_and_a::queries::query;

use crate::system::{Kind, System};
use crate::tools::{Tools, output};

/// The scale factor: 600,000 items.
pub const SCALE: f64 = 0.1;

struct Table {
    name: &'static str,
    columns: &'static str,
    /// How ours has it.
    with: &'static str,
}

const TABLES: [Table; 8] = [
    Table {
        name: "region",
        columns: "r_regionkey int PRIMARY KEY, r_name char(25), r_comment varchar(152)",
        with: "replicated",
    },
    Table {
        name: "nation",
        columns: "n_nationkey int PRIMARY KEY, n_name char(25), n_regionkey int, n_comment varchar(152)",
        with: "replicated",
    },
    Table {
        name: "supplier",
        columns: "s_suppkey int PRIMARY KEY, s_name char(25), s_address varchar(40), s_nationkey int,
                  s_phone char(15), s_acctbal numeric(15,2), s_comment varchar(101)",
        with: "replicated",
    },
    Table {
        name: "customer",
        columns: "c_custkey int PRIMARY KEY, c_name varchar(25), c_address varchar(40), c_nationkey int,
                  c_phone char(15), c_acctbal numeric(15,2), c_mktsegment char(10), c_comment varchar(117)",
        with: "distributed_by = 'c_custkey', num_parts = 24",
    },
    Table {
        name: "part",
        columns: "p_partkey int PRIMARY KEY, p_name varchar(55), p_mfgr char(25), p_brand char(10),
                  p_type varchar(25), p_size int, p_container char(10), p_retailprice numeric(15,2),
                  p_comment varchar(23)",
        with: "distributed_by = 'p_partkey', num_parts = 24",
    },
    Table {
        name: "partsupp",
        columns: "ps_partkey int, ps_suppkey int, ps_availqty int, ps_supplycost numeric(15,2),
                  ps_comment varchar(199), PRIMARY KEY (ps_partkey, ps_suppkey)",
        with: "distributed_by = 'ps_partkey', colocate_with = 'part'",
    },
    Table {
        name: "orders",
        columns: "o_orderkey bigint PRIMARY KEY, o_custkey int, o_orderstatus char(1),
                  o_totalprice numeric(15,2), o_orderdate date, o_orderpriority char(15), o_clerk char(15),
                  o_shippriority int, o_comment varchar(79)",
        with: "distributed_by = 'o_orderkey', num_parts = 24",
    },
    Table {
        name: "lineitem",
        columns: "l_orderkey bigint, l_partkey int, l_suppkey int, l_linenumber int, l_quantity numeric(15,2),
                  l_extendedprice numeric(15,2), l_discount numeric(15,2), l_tax numeric(15,2),
                  l_returnflag char(1), l_linestatus char(1), l_shipdate date, l_commitdate date,
                  l_receiptdate date, l_shipinstruct char(25), l_shipmode char(10), l_comment varchar(44),
                  PRIMARY KEY (l_orderkey, l_linenumber)",
        with: "distributed_by = 'l_orderkey', colocate_with = 'orders'",
    },
];

/// Columns that the tables are joined by besides their keys.
const INDEXES: [&str; 3] =
    ["lineitem (l_partkey, l_suppkey)", "orders (o_custkey)", "partsupp (ps_suppkey)"];

/// Makes and fills the tables.
pub fn create(tools: &Tools, dir: &Path, system: &System<'_>) -> anyhow::Result<()> {
    let client = system.client()?;
    for table in &TABLES {
        let with = match system.kind {
            Kind::Ours => format!(" WITH ({})", table.with),
            _ => String::new(),
        };
        client.run(&format!("CREATE TABLE {} ({}){with}", table.name, table.columns))?;
        let file = file(dir, table.name);
        let mut psql = tools.postgres("psql");
        psql.args(["--no-psqlrc", "--quiet", "--host=127.0.0.1", "--username=postgres"]);
        psql.arg("--set=ON_ERROR_STOP=1").arg(format!("--port={}", system.servers.port(1)));
        psql.arg(format!("--command=COPY {} FROM STDIN (FORMAT csv, HEADER)", table.name));
        let input =
            fs::File::open(&file).with_context(|| format!("could not read {}", file.display()))?;
        output(
            {
                psql.arg("postgres").stdin(input);
                psql
            },
            "psql",
        )?;
    }
    for index in INDEXES {
        client.run(&format!("CREATE INDEX ON {index}"))?;
    }
    TABLES.iter().try_for_each(|table| client.run(&format!("ANALYZE {}", table.name)))?;
    system.servers.run_on_all("VACUUM ANALYZE")?;
    system.servers.run_on_all("CHECKPOINT")
}

fn file(dir: &Path, table: &str) -> PathBuf {
    dir.join(format!("tpch-{table}.csv"))
}

/// Writes the rows that [`create`] reads.
pub fn write_files(dir: &Path) -> anyhow::Result<()> {
    fn write<T, R: Display>(
        path: &Path,
        header: &str,
        rows: impl Iterator<Item = T>,
        text: impl Fn(T) -> R,
    ) -> anyhow::Result<()> {
        let file =
            fs::File::create(path).with_context(|| format!("could not make {}", path.display()))?;
        let mut file = BufWriter::new(file);
        writeln!(file, "{header}")?;
        for row in rows {
            writeln!(file, "{}", text(row))?;
        }
        Ok(file.flush()?)
    }
    macro_rules! table {
        ($name:literal, $generator:ident, $csv:ident) => {
            write(
                &file(dir, $name),
                $csv::header(),
                $generator::new(SCALE, 1, 1).iter(),
                $csv::new,
            )?
        };
    }
    table!("region", RegionGenerator, RegionCsv);
    table!("nation", NationGenerator, NationCsv);
    table!("supplier", SupplierGenerator, SupplierCsv);
    table!("customer", CustomerGenerator, CustomerCsv);
    table!("part", PartGenerator, PartCsv);
    table!("partsupp", PartSuppGenerator, PartSuppCsv);
    table!("orders", OrderGenerator, OrderCsv);
    table!("lineitem", LineItemGenerator, LineItemCsv);
    Ok(())
}

/// The values that TPC-H validates each query with, and how many rows it asks for.
const PARAMETERS: [(&[&str], Option<u32>); 22] = [
    (&["90"], None),
    (&["15", "BRASS", "EUROPE"], Some(100)),
    (&["BUILDING", "1995-03-15"], Some(10)),
    (&["1993-07-01"], None),
    (&["ASIA", "1994-01-01"], None),
    (&["1994-01-01", "0.06", "24"], None),
    (&["FRANCE", "GERMANY"], None),
    (&["BRAZIL", "AMERICA", "ECONOMY ANODIZED STEEL"], None),
    (&["green"], None),
    (&["1993-10-01"], Some(20)),
    (&["GERMANY", "0.001"], None),
    (&["MAIL", "SHIP", "1994-01-01"], None),
    (&["special", "requests"], None),
    (&["1995-09-01"], None),
    (&["1996-01-01"], None),
    (&["Brand#45", "MEDIUM POLISHED", "49", "14", "23", "45", "19", "3", "36", "9"], None),
    (&["Brand#23", "MED BOX"], None),
    (&["300"], Some(100)),
    (&["Brand#12", "Brand#23", "Brand#34", "1", "10", "20"], None),
    (&["forest", "1994-01-01", "CANADA"], None),
    (&["SAUDI ARABIA"], Some(100)),
    (&["13", "31", "23", "29", "30", "18", "17"], None),
];

/// The queries with their numbers, as PostgreSQL takes them.
pub fn queries() -> impl Iterator<Item = (i32, String)> {
    (1..).zip(PARAMETERS).filter_map(|(number, (values, limit))| {
        let mut sql = query(number)?.trim().to_owned();
        // The highest first: ":1" begins ":10".
        for (at, value) in values.iter().enumerate().rev() {
            sql = sql.replace(&format!(":{}", at + 1), value);
        }
        sql = sql.replace(" day (3)", " day").replace("revenue:s", "revenue");
        let parts: Vec<&str> = sql.split(';').map(str::trim).collect();
        let sql = match parts.as_slice() {
            // A view is made, read and dropped.
            [view, select, ..] if !select.is_empty() => {
                let (name, body) = view.strip_prefix("create view ")?.split_once(" as")?;
                format!("WITH {name} AS ({body}) {select}")
            }
            [select, ..] => (*select).to_owned(),
            [] => return None,
        };
        Some((number, limit.map_or(sql.clone(), |rows| format!("{sql} LIMIT {rows}"))))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_queries_are_whole() {
        let queries: Vec<_> = super::queries().collect();
        assert_eq!(queries.len(), 22);
        for (number, sql) in queries {
            let rest = ["':", " :", "(:", "%:", ";"].iter().find(|left| sql.contains(*left));
            assert_eq!(rest, None, "{number}: {sql}");
        }
    }
}
