def function_of(nodeid):
    return None
