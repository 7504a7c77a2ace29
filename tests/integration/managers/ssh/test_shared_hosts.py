"""Hosts with several workers give the bits of one process, whatever they compress or lose."""

from __future__ import annotations

import pytest

from tests.harness.managers.ssh_runs import open_lab, release

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("layout", "compresses"),
    [
        ((2, 2), True),
        *(
            pytest.param(layout, compresses, marks=pytest.mark.long)
            for layout in [(2, 2), (3, 1), (4, 4), (2, 2, 2, 2)]
            for compresses in (False, True)
            if (layout, compresses) != ((2, 2), True)
        ),
    ],
    ids=str,
)
def test_losing_a_worker_an_aggregator_and_a_host_costs_no_step(
    layout: tuple[int, ...], compresses: bool
) -> None:
    with open_lab(len(layout)) as lab:
        first, second, *_ = lab.hosts
        places = [host for host, count in zip(lab.hosts, layout, strict=True) for _ in range(count)]
        options = ["--driver", first.name, "--peers", str(len(places))]
        options += ["--set", f"lossless_compression={str(compresses).lower()}"]
        with lab.start(*options, hosts=",".join(host.name for host in places)) as command:
            for role in ("worker", "shard"):
                lab.wait_for_steps(second, 10 * layout[1])
                peers = [peer for name, peer in sorted(first.peers().items()) if role in name]
                peers[-1].kill()
            lab.wait_for_steps(second, 10 * layout[1])
            second.power_off()
            release(*lab.hosts)
            assert lab.finish(command)["restarts"] == 0
