"""`data.sql`."""

from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_frame
from nodes.builtin.data.tabular.source import TabularSource
from tests.unit.nodes.builtin.data.readers.tabular.reading import (
    columns,
    error,
    source,
    stored,
    write,
)

ORDERS = "customer,day,amount,code\n1,31.01.2024,10,007\n2,01.02.2024,5.5,7\n1,02.02.2024,NA,1E2\n"


@pytest.fixture
def orders(tmp_path: Path) -> Path:
    write(tmp_path / "customers.csv", "id;city\n1;Graz\n2;Linz\n")
    return write(tmp_path / "orders.csv", ORDERS)


def test_join_window_and_filter(orders: Path) -> None:
    sql = """
        SELECT city, month(day) AS month, sum(amount) OVER (PARTITION BY id) AS total, code,
               id::VARCHAR AS name, count(*) OVER () AS n, 1.1 AS decimal,
               city::ENUM('Graz', 'Linz') AS kind
        FROM data JOIN 'customers.csv' ON customer = id WHERE day > '2024-01-01' ORDER BY day;
    """
    assert stored(source(orders, sql=sql)) == {
        "city": ["Graz", "Linz", "Graz"],
        "month": [1, 2, 2],
        "total": [10, 5.5, 10],
        "code": ["007", "7", "1E2"],
        "name": ["1", "2", "1"],
        "n": [3] * 3,
        "decimal": [1.1] * 3,
        "kind": ["Graz", "Linz", "Graz"],
    }
    before = TabularSource(orders).identify(DataConfig(path=orders, sql=sql))
    write(orders.with_name("customers.csv"), "id;city\n1;Wien\n")
    assert TabularSource(orders).identify(DataConfig(path=orders, sql=sql)) != before


def test_the_query_can_repair_values_that_training_would_reject(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write(tmp_path / "t.jsonl", '{"a": "x", "u": {"age": 3}}\n{"a": 2}\nbroken\n')
    table = source(path, sql="SELECT try_cast(a AS INT) AS a, u.age FROM data", on_error="skip")
    assert stored(table) == {"a": [None, 2], "age": [3, None]}
    assert "skipped 1 of 3 rows" in capsys.readouterr().err


def test_results_are_reproducible(rng: np.random.Generator) -> None:
    frame = {"key": rng.integers(0, 500, 300_000), "x": rng.lognormal(0, 5, 300_000)}
    sql = "SELECT key, avg(x), stddev(x), random() FROM data TABLESAMPLE 90% (bernoulli, 1) GROUP BY 1"
    first, second = (columns(open_frame(frame, ReadOptions(), sql=sql)) for _ in range(2))
    assert first == second


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("SELEC 1", "data.sql: syntax error"),
        ("SELECT amont FROM data", 'Referenced column "amont" not found'),
        ("SELECT (code || 'x')::INT FROM data", "data.sql: Conversion Error"),
        ("FROM data WHERE false", "(after data.sql): contains no rows"),
        (
            "SELECT 1 / range AS x, range % 2 FROM range(9)",
            "(after data.sql): row 0: column 'x' is inf",
        ),
        ("FROM data, 'absent.csv'", "absent.csv: no such file"),
        ("FROM data WHERE day < current_date", "current_date differs from run to run"),
        ("FROM data USING SAMPLE 10%", "a sample needs a seed"),
        ("SELECT now() FROM data", "now differs from run to run"),
        ("FROM read_text('{}')", "cannot open files itself"),
        ("FROM read_csv('https://example.com/a.csv')", "cannot open files itself"),
        ("COPY data TO '{}'", "must be one SELECT statement"),
        ("SELECT 1; INSTALL httpfs", "must be one SELECT statement"),
        ("SELECT 1; SELECT 2", "must be one SELECT statement"),
    ],
)
def test_errors_and_sandbox(orders: Path, sql: str, message: str) -> None:
    assert message in error(orders, sql=sql.format(orders))
    assert orders.read_text() == ORDERS
