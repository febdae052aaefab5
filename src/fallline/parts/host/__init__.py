"""Problems as functions of one NumPy vector, for methods that take few steps and are driven from the host."""
