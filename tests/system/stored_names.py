"""Names single functions and objects for tests, as ``zpala.train`` names those in its settings."""

from zpala.system.user_code.pickled_objects import names_of


def name_of(value: object) -> str:
    return names_of({"setting": value})["setting"]
