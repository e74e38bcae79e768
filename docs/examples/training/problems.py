"""Small programming problems. The model gets the start of a function, and writes its last line."""

INPUTS = [[3, -1, 4, 1, 6], [2, 7, 2, 0, -8, 9], [5, 8, -6, 5, 0, 0, -3], [12, 10, 11]]

SOLUTIONS = {
    "the last item": lambda items: items[-1],
    "the second item": lambda items: items[1],
    "the first two items": lambda items: items[:2],
    "the last two items": lambda items: items[-2:],
    "all but the first item": lambda items: items[1:],
    "all but the last item": lambda items: items[:-1],
    "the reversed list": lambda items: items[::-1],
    "the sorted list": sorted,
    "the largest item": max,
    "the smallest item": min,
    "the total": sum,
    "the mean": lambda items: sum(items) / len(items),
    "the number of zeros": lambda items: items.count(0),
    "the number of unique items": lambda items: len(set(items)),
    "the maximum minus the minimum": lambda items: max(items) - min(items),
    "twice the length": lambda items: 2 * len(items),
}

PROBLEMS = [
    {
        "task": task,
        "prompt": f'def f(items: list):\n    """Return {task}."""\n    return',
        "test": f"print([f(items) for items in {INPUTS}])",
        "answer": str([solve(items) for items in INPUTS]),
    }
    for task, solve in SOLUTIONS.items()
]
