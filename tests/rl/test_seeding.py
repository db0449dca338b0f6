import itertools

from zpala.rl.seeding import environment_seeds, torch_seed


def test_the_same_path_gives_the_same_seed() -> None:
    assert environment_seeds(7, 2, 5, 1) == environment_seeds(7, 2, 5, 1)
    assert torch_seed(7, 2) == torch_seed(7, 2)


def test_no_two_paths_share_a_seed() -> None:
    paths = itertools.product(range(3), range(4), range(4))
    seeds = [seed for root, node, updates in paths for seed in environment_seeds(root, node, 8, updates)]
    assert len(set(seeds)) == len(seeds)


def test_seeds_fit_what_takes_them() -> None:
    assert all(0 <= seed < 2**31 for seed in environment_seeds(123, 0, 1000))
    assert all(0 <= torch_seed(root, 0) < 2**63 for root in range(100))


def test_more_environments_keep_the_seeds_of_the_first() -> None:
    assert environment_seeds(1, 0, 8)[:4] == environment_seeds(1, 0, 4)
