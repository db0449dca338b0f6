import pytest

from zpala.cluster.ray.connection import free_room


@pytest.mark.parametrize(
    ("share", "free", "nodes"), [(0.4, 3, 6), (0.25, 3, 12), (0.1, 3, 30), (0.4, 1.5, 3), (2, 3, 1)]
)
def test_a_share_of_a_gpu_does_not_span_two(monkeypatch, share, free, nodes):
    ray = pytest.importorskip("ray")
    monkeypatch.setattr(ray, "nodes", lambda: [{"Alive": True, "Resources": {"CPU": 64, "GPU": 3}}])
    monkeypatch.setattr(ray, "available_resources", lambda: {"CPU": 64, "GPU": free})
    assert free_room(1, share) == (nodes, 0)
