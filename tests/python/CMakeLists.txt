# The Python package `tersum`, out of the build folder. What needs NumPy or PyTorch is skipped without them.
if(TERSUM_SANITIZE)
  return()  # Python would have to load the sanitizer first
endif()
add_test(NAME python.package COMMAND ${TERSUM_TORCH_PYTHON} -m unittest -v
  WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
set_tests_properties(python.package PROPERTIES LABELS cpu TIMEOUT 300 PROCESSORS 2
  ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python")
tersum_everyday(python.package)
